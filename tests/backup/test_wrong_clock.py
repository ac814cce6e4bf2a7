"""The order, choice and retention of backups after one was made with a wrong clock."""

from datetime import UTC, datetime, timedelta

import pytest

from dws.backup.base import interface
from dws.backup.base.retention import Retention
from dws.backup.encrypted.opening import writing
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
