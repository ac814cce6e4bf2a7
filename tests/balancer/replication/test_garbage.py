"""Garbage: what is deleted, when, and what is spared.

On a whole balancer (desk.py). MINUTE is `garbage_s`, in production a minute.
"""

from random import Random
from unittest.mock import patch

import pytest

from dws.balancer.replication import garbage
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_PAGES, COUNTER_BITS, REBUILD_EPOCH_STEP
from dws.protocol.messages import Drop, Record, Stat
from dws.protocol.names import make_version
from dws.sim.environment.disks import CatalogDisk
from tests.balancer.catalogs import WatchedRows
from tests.balancer.desk import HASTY, Desk, Figure, page, record

MINUTE = HASTY.garbage_s


def test_superseded_version_is_dropped_after_the_grace_period(desk: Desk) -> None:
    old = desk.put(1, "/a", b"old", on=("web-1", "web-2"))
    desk.wait(3 * MINUTE)
    assert not desk.take_drops()
    new = desk.put(2, "/a", b"new", on=("web-2", "web-3"))
    desk.wait(MINUTE - 0.5)
    assert not desk.take_drops(), "readers that were told of it may still be at it"
    desk.wait(0.7)
    assert desk.take_drops() == {"web-1": [("/a", old)], "web-2": [("/a", old)]}
    assert desk.version("/a") == new


def test_removed_and_abandoned_records_are_dropped_after_the_grace_period(desk: Desk) -> None:
    desk.passes_checks = False
    removed = desk.put(1, "/a", on=("web-1", "web-2"))
    desk.remove(2, "/a")
    desk.fsync()
    abandoned = desk.reserve(3, page("/b"), deadline_s=1.0)
    desk.store_on(desk.figures["web-3"], record("/b", abandoned.version))
    desk.wait(1.2)
    assert desk.outcome(3).state == "never"
    desk.wait(MINUTE)
    assert desk.take_drops() == {
        "web-1": [("/a", removed)],
        "web-2": [("/a", removed)],
        "web-3": [("/b", abandoned.version)],
    }
    assert not desk.is_checking


def test_absent_version_waits_for_a_check_that_began_after_it_was_found_missing(desk: Desk) -> None:
    desk.passes_checks, version = False, make_version(1, 77)
    for server in ("web-1", "web-2"):
        desk.store_on(desk.figures[server], record(f"/{server}", version))
        desk.wait(MINUTE + 0.5)
    assert not desk.take_drops()
    for server in ("web-1", "web-2"):
        desk.pass_check()
        desk.wait(0.3)
        assert desk.take_drops() == {server: [(f"/{server}", version)]}
    assert not desk.is_checking


def test_restart_keeps_the_reason_of_a_removal_and_repeats_a_pending_check(desk: Desk) -> None:
    desk.passes_checks = False
    desk.store_on(desk.figures["web-2"], record("/absent", make_version(1, 77)))
    desk.wait(MINUTE + 0.5)
    old = superseded(desk)
    desk = desk.restarted(rows=WatchedRows(desk.balancer.catalog))
    desk.passes_checks = False
    desk.wait(MINUTE + 0.5)
    assert desk.take_drops() == {"web-1": [("/a", old)]} and desk.is_checking


def test_a_record_of_an_open_batch_is_spared_however_long_it_takes(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), deadline_s=5 * MINUTE)
    desk.store_on(desk.figures["web-1"], record("/a", reserved.version))
    desk.wait(4 * MINUTE)
    assert not desk.take_drops()
    desk.store_on(desk.figures["web-2"], record("/a", reserved.version))
    desk.wait(0.5)
    assert not desk.take_drops(), "nor while its decision is written"
    desk.fsync()
    desk.wait(2 * MINUTE)
    assert not desk.take_drops()


def superseded(desk: Desk) -> int:
    """Store /a twice on web-1, and return the older version."""
    old = desk.put(1, "/a", b"old", on=("web-1",))
    desk.put(2, "/a", b"new", on=("web-1",))
    return old


def test_drop_job_is_reissued_until_the_deletion_is_reported(desk: Desk) -> None:
    old = superseded(desk)
    desk.wait(MINUTE + 0.2)
    (first,) = desk.take_jobs(Drop)
    desk.wait(desk.config.job_reissue_s - 0.5)
    assert not desk.take_jobs()
    desk.wait(1.0)
    (again,) = desk.take_jobs(Drop)
    assert again.message.records == first.message.records and again.number > first.number
    desk.store_on(desk.figures["web-1"], drop=(("/a", old),))
    desk.wait(2 * desk.config.job_reissue_s)
    assert not desk.take_jobs() and not desk.balancer.dispatcher.pending_jobs()


def test_unreported_drop_completes_when_the_restarted_server_syncs(desk: Desk) -> None:
    old = superseded(desk)
    desk.wait(MINUTE + 0.2)
    assert desk.take_drops()
    figure = desk.figures["web-1"]
    desk.store_on(figure, drop=(("/a", old),), tell=False)
    desk.rejoin(figure)
    desk.wait(2 * desk.config.job_reissue_s)
    assert desk.balancer.dispatcher.pending_jobs() == 0


def test_server_gets_one_drop_job_of_bounded_size_at_a_time(desk: Desk) -> None:
    figure = desk.figures["web-1"]
    strays = [record(f"/{number}", make_version(desk.epoch, 1)) for number in range(BATCH_MAX_PAGES + 5)]
    desk.store_on(figure, *strays)
    desk.wait(MINUTE + 0.5)
    (job,) = desk.take_jobs(Drop)
    assert len(job.message.records) == BATCH_MAX_PAGES
    desk.store_on(figure, drop=tuple((each.name, each.version) for each in job.message.records))
    desk.wait(0.2)
    (rest,) = desk.take_jobs(Drop)
    assert len(rest.message.records) == 5


def test_nothing_is_dropped_on_a_server_that_is_not_synced_or_dead(desk: Desk) -> None:
    superseded(desk)
    desk.die(desk.figures["web-1"])
    desk.wait(2 * MINUTE)
    assert not desk.take_drops()
    figure = desk.figures["web-1"]
    desk.silent.clear()
    figure.restart()
    desk.hello(figure)
    desk.asks.clear()  # it does not answer what it holds
    desk.silent.add("web-1")
    desk.wait(0.5)
    assert not desk.take_drops()


def test_drop_job_carries_the_start_nonce_and_decision_number(desk: Desk) -> None:
    superseded(desk)
    desk.wait(MINUTE + 0.2)
    (job,) = desk.take_jobs(Drop)
    assert job.message.start_nonce == desk.store.head.nonce
    assert job.message.decision == len(desk.store.decisions)


def test_balancer_restart_resets_the_garbage_grace_period(desk: Desk) -> None:
    """The balancer does not know since when a record is garbage: a reader may just have been told of it."""
    old = superseded(desk)
    after = Desk(store=desk.store)
    figure = after.join("web-1", list(desk.figures["web-1"].held.values()), told=desk.figures["web-1"].told)
    after.wait(MINUTE - 0.5)
    assert not after.take_drops()
    after.wait(1.0)
    assert after.take_drops() == {figure.name: [("/a", old)]}


# -- on a catalog that was rebuilt -----------------------------------------------------


def rebuilt(visible: list[Record], config: Config = HASTY) -> tuple[Desk, int]:
    """A desk on a rebuilt catalog that names these records; and an epoch from before it."""
    store = CatalogDisk(Random(1))
    store.rebuilt = True
    store.epoch = REBUILD_EPOCH_STEP
    store.pages = {each.name: each for each in visible}
    return Desk(store=store, config=config), 7


def test_unknown_records_are_kept_and_reported_after_a_rebuild() -> None:
    """Its holder was absent: it may be the only trace of its page."""
    desk, before = rebuilt([record("/named", make_version(7, 5))])
    held = [record("/unknown", make_version(before, 1)), record("/named", make_version(before, 9))]
    desk.join("web-1", held, told=(desk.store.cluster, before, 1, 0))
    desk.wait(2 * MINUTE)
    assert not desk.take_drops(), "the second is of a higher version than the catalog names"
    (status,) = desk.balancer.report.status(desk.now).servers
    assert "2 records that are not in the cluster's catalog" in status.note


def test_after_a_rebuild_expired_locks_and_parts_are_dropped() -> None:
    desk, before = rebuilt([])
    held = [(name, make_version(before, 1)) for name in ("/_dws-releases/turn", "/_dws/s3/parts/b/id/00001")]
    desk.join("web-1", [record(*each) for each in held], told=(desk.store.cluster, before, 1, 0))
    desk.wait(MINUTE + 1)
    assert set(desk.take_drops()["web-1"]) == set(held)


def test_superseded_versions_are_dropped_after_a_rebuild() -> None:
    desk, before = rebuilt([record("/a", make_version(7, 5))])
    held = [record("/a", make_version(before, 5)), record("/a", make_version(before, 4))]
    desk.join("web-1", held, told=(desk.store.cluster, before, 1, 0))
    new = desk.put(1, "/a", b"new", on=("web-1",))
    newer = desk.put(2, "/a", b"newer", on=("web-1",))
    assert newer > new > 1 << COUNTER_BITS
    desk.work(MINUTE + 1)
    assert set(desk.figures["web-1"].held) == {("/a", newer)}


def test_bounded_sweep_finds_garbage_behind_many_retained_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sweep looks at a bounded number of records; the next one goes on where it ended."""
    monkeypatch.setattr(garbage, "_SWEEP_MAX", 10)
    desk, before = rebuilt([record("/named", make_version(7, 5))])
    spared = [record(f"/spared-{number}", make_version(before, 1)) for number in range(35)]
    held = [*spared, record("/named", make_version(before, 4))]
    figure = desk.join("web-1", held, told=(desk.store.cluster, before, 1, 0))
    desk.wait(MINUTE + 2)
    assert desk.take_drops() == {"web-1": [("/named", make_version(7, 4))]}
    desk.store_on(figure, drop=(("/named", make_version(7, 4)),))
    desk.wait(2)
    assert desk.balancer.garbage.spared == {figure.no: 35}


def test_waiting_garbage_is_not_scanned_at_every_tick() -> None:
    desk = Desk("web-1", config=Config())
    figure = desk.figures["web-1"]
    desk.store_on(figure, *(record(f"/{number}", make_version(1, 77)) for number in range(500)))
    strays = desk.balancer.catalog.inventories[figure.no].strays
    with patch.object(strays, "scan", wraps=strays.scan) as scan:
        desk.wait(5)
    assert 0 < scan.call_count <= 5
    desk.wait(desk.config.garbage_s)
    assert len(desk.take_drops()["web-1"]) == 500


# -- against the wrong picture ---------------------------------------------------------


def test_a_damaged_or_empty_manifest_never_causes_a_deletion(desk: Desk) -> None:
    """A server that seems to have lost its records is told nothing; the other's copy stays."""
    desk.put(1, "/a", on=("web-1", "web-2"))
    figure: Figure = desk.figures["web-1"]
    kept, figure.held = figure.held, {}
    desk.rejoin(figure)
    desk.wait(2 * MINUTE)
    assert not desk.take_drops()
    (stat,) = desk.get(Stat(["/a"])).pages
    assert [holder.name for holder in stat.holders] == ["web-2"]
    figure.held = kept
    desk.rejoin(figure)
    desk.wait(2 * MINUTE)
    assert not desk.take_drops()
    (stat,) = desk.get(Stat(["/a"])).pages
    assert [holder.name for holder in stat.holders] == ["web-1", "web-2"]
