"""Which cluster may continue the backups in a target."""

import time
from dataclasses import dataclass, replace
from random import Random

import msgspec
import pytest

from dws.backup.ancestry import (
    MARK_BYTES,
    MARKS_MAX,
    Lineage,
    Origin,
    Standing,
    Verdict,
    describe_dispute,
    judge,
)
from dws.backup.archive import writable
from dws.backup.base.interface import Retention
from dws.backup.base.manifest import Dispute, Position, Takeover
from dws.backup.create import _cautious_time
from dws.protocol.limits import EXTRA_MAX_BYTES

DAY_S = 86_400
NAME = "20270101T030000Z"
LINEAGE = Lineage("ours", 5, ("c", "d", "e"), restored=f"lost/{NAME}", taken_over=(f"old/{NAME}",))
NOW = LINEAGE.position(7, "run", 100)

CASES = {
    "own last backup": ("ours", NOW, Verdict.CONTINUES),
    "marks of crashed runs or other targets": ("ours", Position(3, "c", 7, "run", 90), Verdict.CONTINUES),
    "restart, failover or rebuild": ("ours", Position(5, "e", 6, "earlier", 90), Verdict.CONTINUES),
    "forgotten mark": ("ours", Position(2, "b", 1, "earlier", 9), Verdict.CONTINUES),
    "older release": ("ours", None, Verdict.CONTINUES),
    "rolled back, and busy since": ("ours", Position(6, "f", 6, "earlier", 90), Verdict.BEHIND),
    "both copies have backed up": ("ours", Position(4, "x", 6, "earlier", 90), Verdict.DIVERGED),
    "read key, later changes": ("ours", Position(5, "e", 6, "earlier", 101), Verdict.BEHIND),
    "read key, later start": ("ours", Position(5, "e", 8, "later", 90), Verdict.BEHIND),
    "read key, both copies started": ("ours", Position(5, "e", 7, "other", 90), Verdict.DIVERGED),
    "other cluster": ("theirs", NOW, Verdict.FOREIGN),
    "other cluster with an older release": ("theirs", None, Verdict.FOREIGN),
    "recovery": ("lost", NOW, Verdict.RESTORED),
    "takeover": ("old", NOW, Verdict.TAKEN_OVER),
}


@pytest.mark.parametrize(("cluster", "position", "verdict"), CASES.values(), ids=CASES)
def test_verdict_follows_the_table(cluster, position, verdict):
    assert judge(LINEAGE, NOW, Origin(NAME, cluster, position)) is verdict


@pytest.mark.parametrize("cluster", ["lost", "old"])
def test_restore_or_takeover_does_not_cover_a_later_backup(cluster):
    assert judge(LINEAGE, NOW, Origin("20270102T030000Z", cluster, NOW)) is Verdict.FOREIGN


@dataclass
class Machine:
    """A copy of a cluster. `events` is all that has happened to it, which the rule cannot see."""

    lineage: Lineage
    epoch: int = 1
    run_id: str = ""
    events: frozenset[int] = frozenset()

    @property
    def position(self):
        return self.lineage.position(self.epoch, self.run_id, len(self.events))


@pytest.mark.parametrize("seed", range(40))
def test_exactly_the_descendants_of_a_backup_may_continue_it(seed):
    random, machines, targets = Random(seed), [Machine(Lineage("ours"))], {}
    for step in range(MARKS_MAX):
        machine, target = random.choice(machines), random.randrange(3)
        action = random.choice(["write", "restart", "clone", "back up", "read key", "crash", "take over"])
        if action == "write":
            machine.events |= {step}
        elif action == "restart":
            machine.epoch, machine.run_id = machine.epoch + 1, str(step)
            machine.events |= {step}
        elif action == "clone":
            machines = [*machines[-3:], replace(machine)]
        else:
            if target in targets:
                origin, saved, is_marked = targets[target]
                if action == "take over":
                    machine.lineage = machine.lineage.with_takeover(origin)
                may_write = judge(machine.lineage, machine.position, origin).may_write
                if saved <= machine.events or action == "take over":
                    assert may_write
                elif is_marked or machine.events < saved:
                    assert not may_write
                if not may_write:
                    continue
            if is_marked := action != "read key":
                machine.lineage = machine.lineage.with_mark(str(step))
                machine.events |= {step}
            if action != "crash":
                targets[target] = Origin(str(step), "ours", machine.position), machine.events, is_marked


def test_lineage_fits_in_user_metadata_after_any_number_of_backups():
    origin = Origin(NAME, "f" * 32, None)
    lineage = Lineage(origin.cluster, restored=origin.id)
    for _ in range(2 * MARKS_MAX):
        lineage = lineage.with_mark("ff" * MARK_BYTES).with_takeover(origin)
    assert len(msgspec.json.encode(lineage)) < EXTRA_MAX_BYTES - 500


@pytest.mark.parametrize(("days", "kept"), [(29, {"1", "2", "4"}), (31, {"4"})])
def test_pruning_spares_the_backups_before_a_takeover_for_a_month(days, kept):
    standing = Standing("target", takeover=Takeover("2", 0.0))
    assert standing.sparing(Retention(last=1), days * DAY_S).kept("1234") == kept


@pytest.mark.parametrize(("days", "is_in_doubt"), [(0, True), (7, True), (9, False)])
def test_dispute_ends_after_a_week_of_backups_without_a_refusal(tmp_path, days, is_in_doubt):
    with writable(tmp_path) as archive:
        name = archive.finish(*archive.write_manifest("ours", iter(())))
        archive.set_dispute(Dispute(name, time.time() - days * DAY_S, "h1", 3))
        assert bool(describe_dispute(archive)) == is_in_doubt


@pytest.mark.parametrize(("days", "is_spared"), [(29, True), (31, False), (2000, True)])
def test_clock_that_jumps_ahead_does_not_end_the_sparing(tmp_path, monkeypatch, days, is_spared):
    with writable(tmp_path) as archive:
        name, now = archive.finish(*archive.write_manifest("ours", iter(()))), time.time()
        standing = Standing("target", takeover=Takeover(name, now))
        monkeypatch.setattr(time, "time", lambda: now + days * DAY_S)
        keep = standing.sparing(Retention(last=1), _cautious_time(archive))
    assert (name in keep.kept([name, "newer"])) == is_spared
