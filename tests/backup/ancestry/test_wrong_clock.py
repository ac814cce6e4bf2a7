"""The order, choice and retention of backups after one was made with a wrong clock."""

from datetime import UTC, datetime, timedelta
from itertools import combinations, permutations
from unittest.mock import Mock

import pytest

from dws.auth.keys import ClusterKeys
from dws.backup import ancestry
from dws.backup.ancestry import Verdict
from dws.backup.archive import writable
from dws.backup.base import interface
from dws.backup.base.interface import Retention
from dws.backup.base.manifest import Position
from dws.backup.encrypted.writer import writing
from dws.backup.recovery import _cluster_keys
from dws.errors import Conflict
from tests.backup.memory_store import KEY, MemoryStore, back_up

START = datetime(2027, 1, 1, 3, tzinfo=UTC)


@pytest.mark.parametrize("wrong_day", [2000, -2000])
def test_misdated_backup_displaces_no_other_and_is_pruned_in_its_turn(monkeypatch, wrong_day):
    class Clock(datetime):
        @classmethod
        def now(cls, tz):
            return START + timedelta(day)

    monkeypatch.setattr(interface, "datetime", Clock)
    store, real = MemoryStore(), {}
    for day in (0, 1, 2, wrong_day, 3, 4, 5, 6):
        back_up(store, {"/a": str(day).encode()})
        with writing(store, KEY.write_key()) as writer:
            if day != wrong_day:
                real[f"{Clock.now(UTC):%F}"] = writer.chosen()
            writer.keep(Retention(daily=3))
            for date, name in list(real.items())[-3:]:
                assert writer.chosen(date) == writer.chosen(name) == name
            kept = writer.backups()
    assert set(kept) <= set(real.values()) and len(kept) <= 4


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    """Return a function that makes a backup on a day, and returns (old backups are spared, is disputed)."""

    def run(day, verdict=Verdict.CONTINUES):
        now = START + timedelta(day)
        monkeypatch.setattr(interface, "datetime", Mock(wraps=datetime, now=lambda tz: now))
        monkeypatch.setattr(ancestry, "time", Mock(time=now.timestamp))
        monkeypatch.setattr(ancestry, "judge", lambda newest: verdict)
        with writable(tmp_path) as archive:
            found = ancestry.admit(Mock(), archive, Mock(), "dws backup")
            head, end = archive.write_manifest("ours", iter(()))
            end.position, end.takeover = Position(1, "mark", 1, "run", 1), found.takeover
            archive.finish(head, end)
            archive.keep(found.sparing(Retention(last=1), now.timestamp()))
            return len(archive.backups()) > 1, bool(ancestry.describe_dispute(archive))

    monkeypatch.setattr(ancestry, "read_lineage", lambda client: ())
    monkeypatch.setattr(ancestry, "_count_unsaved", lambda *_: 1)
    run(0)
    return run


#: The day of an event, and the days of the backups that follow it.
WRONG_DAYS = [(2000, []), (-2000, []), (0, [2000, 2001]), (0, [-2000, -1999]), (0, [-90])]


@pytest.mark.parametrize(("day", "following"), WRONG_DAYS)
def test_takeover_spares_backups_for_a_month_despite_a_wrong_clock(attempt, day, following):
    attempt(day, Verdict.TAKEN_OVER)
    assert all(attempt(it)[0] for it in (*following, 1, 29))
    assert not attempt(32)[0]


@pytest.mark.parametrize(("day", "following"), WRONG_DAYS)
def test_dispute_lasts_a_week_despite_a_wrong_clock(attempt, day, following):
    with pytest.raises(Conflict):
        attempt(day, Verdict.DIVERGED)
    assert all(attempt(it)[1] for it in (*following, 1, 7))
    assert not attempt(10)[1]


@pytest.mark.parametrize(
    "days", [(-50, -40, -30, 2000, -20, -10), (-50, -2000, -40), (-10, 10, 20, 30)],
    ids=["rotated with a fast clock", "rotated with a slow clock", "recovered with a slow clock"],
)  # fmt: skip
def test_recovery_takes_the_key_file_that_was_really_rotated_last(tmp_path, days):
    first, *rotations = (datetime.now(UTC) + timedelta(it) for it in days)
    files = [ClusterKeys.new(first)]
    for at in rotations:
        files.append(files[-1].rotated(at, timedelta(1)))
    for older, newer in combinations(files, 2):
        for own, saved in permutations((older, newer)):
            own.save(tmp_path / "keys")
            assert _cluster_keys(saved.text(), tmp_path / "keys") == newer
