"""Repair: which pages are copied again, from where to where, in which order, how much at once.

On a whole balancer (desk.py): what it orders is laid out, and the test says what becomes of it.
"""

import pytest
from msgspec.structs import replace

from dws.balancer.replication import repair
from dws.balancer.replication.under_replicated import Meter
from dws.protocol.limits import MIB
from dws.protocol.messages import Copy, CopyFailed, Drain, Forget, Status, Verify
from tests.balancer.desk import HASTY, Desk, Job, batch_id, page, record


@pytest.fixture
def desk() -> Desk:
    return Desk("web-1", "web-2", "web-3", "web-4")


def carry_out(desk: Desk, job: Job) -> None:
    desk.store_on(desk.figure(job.server), *job.message.records)


def names(job: Job) -> list[str]:
    return [each.name for each in job.message.records]


def route(desk: Desk, job: Job) -> tuple[str, str]:
    return job.message.source.name, desk.figure(job.server).name


# -- what is copied ----------------------------------------------------------------------------


def test_pages_of_a_dead_server_are_copied_from_a_holder_to_a_new_server(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    desk.put(2, "/b", on=("web-3", "web-4"))
    desk.die(desk.figures["web-1"])
    (job,) = desk.take_repairs()
    assert [(each.name, each.version) for each in job.message.records] == [("/a", version)]
    source, target = route(desk, job)
    assert source == "web-2" and target in ("web-3", "web-4")
    carry_out(desk, job)
    desk.wait(2.0)
    assert not desk.take_repairs() and not desk.balancer.dispatcher.pending_jobs()
    told = desk.get(Status())
    assert told.page_copies == [0, 0, 2, 0]
    assert (told.repair.missing, told.repair.copied, told.repair.copied_bytes) == (0, 1, 5)


def test_suspect_server_triggers_no_repair(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.silent.add("web-1")
    desk.wait(HASTY.suspect_s + 0.5)
    assert not desk.take_repairs()


def test_repair_waits_a_grace_period_for_a_dead_server_to_return() -> None:
    """Its unit starts it again after a few seconds."""
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, repair_after_s=10.0))
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    desk.wait(8.0)
    assert not desk.take_repairs()
    told = desk.get(Status())
    assert told.page_copies == [0, 1, 0, 0] and told.repair.missing == 1, "that is said all the same"
    assert "for web-1 to come back" in told.repair.text
    desk.silent.clear()
    desk.rejoin(desk.figures["web-1"])
    desk.wait(5.0)
    assert not desk.take_repairs()
    desk.die(desk.figures["web-1"])
    desk.wait(9.0)
    assert not desk.take_repairs(), "each time anew"
    desk.wait(2.0)
    assert len(desk.take_repairs()) == 1


def test_drain_counts_a_page_as_unmoved_while_its_other_holder_is_down() -> None:
    desk = Desk("web-1", "web-2", "web-3", "web-4", config=replace(HASTY, repair_after_s=10.0))
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    assert desk.commit(Drain("web-2")).to_move == 1


def test_forgetting_a_server_ends_the_repair_grace_period() -> None:
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, repair_after_s=60.0))
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    desk.commit(Forget("web-1"))
    desk.wait(0.5)
    assert len(desk.take_repairs()) == 1


def test_a_page_gets_the_copies_that_its_put_asked_for(desk: Desk) -> None:
    desk.put(1, "/three", on=("web-1", "web-2", "web-3"))
    desk.put(2, "/one", on=("web-4",))
    desk.wait(2.0)
    assert not desk.take_repairs()
    desk.die(desk.figures["web-1"])
    (job,) = desk.take_repairs()
    assert names(job) == ["/three"] and route(desk, job)[1] == "web-4"


def test_requested_copy_count_survives_a_balancer_restart(desk: Desk) -> None:
    desk.put(1, "/one", on=("web-1",))
    desk.put(2, "/two", on=("web-1", "web-2"))
    again = desk.restarted()
    again.wait(2.0)
    assert not again.take_repairs(), "one copy was all that was asked for"


def test_page_without_a_live_copy_is_repaired_when_a_holder_returns(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    for name in ("web-1", "web-2"):
        desk.die(desk.figures[name])
    desk.take_jobs()
    desk.wait(3.0)
    assert not desk.take_repairs()
    assert desk.get(Status()).page_copies == [1, 0, 0, 0]
    desk.silent.discard("web-2")
    desk.rejoin(desk.figures["web-2"])
    desk.wait(0.5)
    (job,) = desk.take_repairs()
    assert route(desk, job)[0] == "web-2"


def test_copy_lost_by_a_live_server_is_repaired(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    desk.store_on(desk.figures["web-1"], drop=(("/a", version),))
    desk.wait(1.5)
    (job,) = desk.take_repairs()
    assert route(desk, job)[0] == "web-2"


def test_repair_waits_while_servers_are_still_syncing(desk: Desk) -> None:
    """After a start of the balancer every page seems to have too few copies, until all have told."""
    desk.put(1, "/a", on=("web-1", "web-2"))
    again = desk.restarted("web-2", "web-4")
    again.wait(1.5)
    assert not again.take_repairs(), "web-2 may have it, and has"
    told = again.get(Status()).repair
    assert told.missing == 1 and "still syncing" in told.text
    again.wait(HASTY.dead_s)  # those who did not come are dead by now
    (job,) = again.take_repairs()
    assert route(again, job) == ("web-1", "web-3")


# -- in which order ------------------------------------------------------------------------------


def test_repair_prioritizes_fewest_copies_then_most_visits() -> None:
    desk = Desk("web-1", "web-2", "web-3", "web-4", "web-5")
    for number in range(600):
        desk.put(number + 1, f"/{number:03}", on=("web-1", "web-2"))
    desk.put(1000, "/safer", on=("web-1", "web-2", "web-3"))
    desk.figures["web-2"].hot = [("/230", 5, 5), ("/240", 9, 9), ("/safer", 99, 1), ("/gone", 100, 1)]
    desk.die(desk.figures["web-1"])
    orders: list[str] = []
    while jobs := desk.take_repairs():
        for job in jobs:
            orders += names(job)
            carry_out(desk, job)
        desk.wait(0.2)
    assert sorted(orders) == sorted([*(f"/{number:03}" for number in range(600)), "/safer"])
    # Another source may have an order to spare meanwhile for what is less urgent.
    assert "/safer" not in orders[:256]
    # The first orders go out before the servers have told what is visited most.
    assert orders.index("/240") < orders.index("/230") < 2 * 256 + 2


# -- how much at once ------------------------------------------------------------------------------


def test_repair_jobs_are_bounded_in_size_and_concurrency() -> None:
    desk = Desk("web-1", "web-2", "web-3")
    size = MIB // 2
    for number in range(12):
        desk.put(number + 1, f"/{number}", bytes([number]) * size, on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    seen = 0
    for _ in range(20):
        jobs = desk.take_repairs()
        assert len(jobs) <= HASTY.repair_jobs
        for job in jobs:
            assert sum(each.size for each in job.message.records) <= HASTY.repair_job_bytes
            seen += len(job.message.records)
            carry_out(desk, job)
        desk.wait(0.1)
    assert seen == 12


def test_repair_respects_the_byte_rate_limit() -> None:
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, repair_bytes_s=MIB, repair_job_bytes=MIB))
    for number in range(20):
        desk.put(number + 1, f"/{number}", bytes([number]) * (MIB // 2), on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    copied = 0
    for _ in range(50):
        for job in desk.take_repairs():
            copied += len(job.message.records)
            carry_out(desk, job)
        desk.wait(0.1)
    assert 8 <= copied <= 14, "in 5 s, at a MiB a second, and one order ahead"


def test_pages_that_fit_nowhere_do_not_block_other_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many groups, looked at a few at a time: of most of them nothing can go, since there is no room."""
    monkeypatch.setattr(repair, "_LOOK_MAX", 2)
    names_of = [f"web-{number}" for number in range(1, 10)]
    desk = Desk(*names_of)
    for number, name in enumerate(names_of[1:], start=1):
        size = 10 if name == "web-2" else 5_000
        desk.put(number, f"/{name}", bytes(size), on=("web-1", name))
    for figure in desk.figures.values():
        figure.bytes_free = 1_000
    desk.wait(0.5)
    desk.die(desk.figures["web-1"])
    desk.wait(2.0)
    (job,) = desk.take_repairs()
    assert names(job) == ["/web-2"]


def test_repair_waits_for_free_space_and_reports_the_blocked_page(desk: Desk) -> None:
    desk.put(1, "/a", bytes(1000), on=("web-1", "web-2"))
    for name in ("web-3", "web-4"):
        desk.figures[name].bytes_free = 100
    desk.wait(0.5)
    desk.die(desk.figures["web-1"])
    desk.wait(1.5)
    assert not desk.take_repairs()
    told = desk.get(Status()).repair
    assert told.missing == 1 and "/a" in told.text
    desk.figures["web-3"].bytes_free = 1 << 30
    desk.wait(1.5)
    (job,) = desk.take_repairs()
    assert route(desk, job)[1] == "web-3"


# -- what becomes of an order ----------------------------------------------------------------------


def test_repair_job_of_a_dead_target_goes_to_another_server(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    (first,) = desk.take_repairs()
    desk.die(desk.figure(first.server))
    (second,) = desk.take_repairs()
    assert {route(desk, first), route(desk, second)} == {("web-2", "web-3"), ("web-2", "web-4")}


def test_failed_repair_verifies_the_source_and_retries_pages_separately(desk: Desk) -> None:
    for number in range(3):
        desk.put(number + 1, f"/{number}", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    (first,) = desk.take_repairs()
    assert len(first.message.records) == 3
    target = desk.figure(first.server)
    bad = first.message.records[0]
    report = CopyFailed(
        target.incarnation, bad.batch, bad.version, "wrong digest", first.message.source.number,
        first.message.job, "integrity",
    )  # fmt: skip
    desk.report(report)
    assert [type(ask.message) for ask in desk.asks] == [Verify]
    alone = []
    for _ in range(30):
        desk.wait(0.1)
        for job in desk.take_repairs():
            alone.append(names(job))
            carry_out(desk, job)
    assert sorted(alone) == [["/0"], ["/1"], ["/2"]], "one bad page holds up no others"


def test_failed_repair_is_retried_from_another_source(desk: Desk) -> None:
    """The link between two servers may be cut, which neither of them is dead for."""
    desk.put(1, "/a", on=("web-1", "web-2", "web-3"))
    desk.die(desk.figures["web-1"])
    (first,) = desk.take_repairs()
    target, source = desk.figure(first.server), first.message.source
    no_way = CopyFailed(
        target.incarnation, batch_id(1), 1, "no answer", source.number, first.message.job, "unreachable"
    )
    desk.report(no_way)
    desk.wait(repair._BACKOFF_S + 2.0)
    (again,) = desk.take_repairs()
    assert again.server == first.server, "there is no other"
    assert again.message.source.number != source.number


def test_repair_is_retried_on_another_target_after_a_disk_full_error(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    (first,) = desk.take_repairs()
    target = desk.figure(first.server)
    full = CopyFailed(target.incarnation, batch_id(1), 1, "no room", 2, first.message.job, "full")
    desk.report(full)
    desk.wait(2.5)
    (again,) = desk.take_repairs()
    assert again.server != first.server


def test_mismatched_failure_report_does_not_cancel_a_repair_job(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    (job,) = desk.take_repairs()
    stranger = next(each for each in desk.figures.values() if each.no not in (1, job.server))
    late = CopyFailed(stranger.incarnation, batch_id(1), 1, "late", 2, job.message.job, "full")
    desk.report(late)
    desk.report(replace(late, job=job.message.job + 7, incarnation=desk.figure(job.server).incarnation))
    carry_out(desk, job)
    desk.wait(1.5)
    assert not desk.take_repairs() and desk.get(Status()).repair.copied == 1


def test_failure_report_for_another_source_does_not_cancel_a_backup_copy() -> None:
    desk = Desk("web-1", "web-2", "web-3")
    reserved = desk.reserve(1, page("/a"), copies=3)
    stored = record("/a", reserved.version)
    desk.store_on(desk.figures["web-1"], stored)
    orders = desk.take_jobs(Copy)
    assert {job.message.source.name for job in orders} == {"web-1"} and len(orders) == 2
    backup = desk.figure(orders[0].server)
    desk.report(CopyFailed(backup.incarnation, batch_id(1), reserved.version, "late", 77))
    desk.wait(1.5)
    assert not desk.take_jobs(Copy), "it stands, and is not yet overdue"
    desk.store_on(backup, stored)
    desk.store_on(desk.figure(orders[1].server), stored)
    desk.fsync()
    assert desk.version("/a") == reserved.version


def test_page_replaced_during_repair_needs_no_further_repair(desk: Desk) -> None:
    desk.put(1, "/a", b"old", on=("web-1", "web-2"))
    desk.die(desk.figures["web-1"])
    (job,) = desk.take_repairs()
    desk.put(2, "/a", b"new", on=("web-3", "web-4"))
    carry_out(desk, job)
    desk.wait(1.5)
    assert not desk.take_repairs()
    assert desk.get(Status()).page_copies == [0, 0, 1, 0]


# -- totals, and rates of the last seconds ---------------------------------------------------------


def test_meter_reports_recent_rates_and_cumulative_totals() -> None:
    meter = Meter()
    assert meter.rates(0.0) == (0.0, 0.0)
    for tenth in range(100):  # 10 pages of 100 bytes a second, for 10 s
        meter.add(1, 100, tenth / 10)
    pages_s, bytes_s = meter.rates(10.0)
    assert pages_s == pytest.approx(10, rel=0.2) and bytes_s == pytest.approx(1000, rel=0.2)
    assert meter.rates(30.0) == (0.0, 0.0), "lately nothing was done"
    assert (meter.pages, meter.size_bytes) == (100, 10_000)


def test_meter_averages_over_at_least_one_second() -> None:
    meter = Meter()
    meter.add(50, 5000, 7.0)
    assert meter.rates(7.01) == (50.0, 5000.0)
