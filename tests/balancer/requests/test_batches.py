"""Batches: a batch from Reserve to what becomes of it, request by request.

The balancer is whole (desk.py), its servers are figures. The desk keeps what was handed to the writer
until the test says `fsync`, so each test chooses what happens before, during and after a write.
"""

import itertools
from collections import Counter
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from dws.balancer.requests.batch import CONFLICT, DECIDING, DOOMED, NEVER, OPEN, TRANSITIONS, VISIBLE
from dws.catalog.consistency import check_catalog
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_BYTES, DIRECT_MAX_BYTES, GIB, PAGE_MAX_BYTES
from dws.protocol.messages import (
    ABSENT,
    ANY,
    Abort,
    Await,
    Copy,
    CopyFailed,
    Drain,
    Drop,
    Error,
    Locate,
    Maintained,
    Outcome,
    Ping,
    PutPage,
    Remove,
    RemovePage,
    Reserve,
    Reserved,
    Status,
)
from dws.protocol.names import epoch_of
from tests.balancer.desk import HASTY, Desk, Figure, Job, batch_id, page, record


def primary_of(desk: Desk, reserved: Reserved) -> Figure:
    assert reserved.primary is not None
    return desk.figure(reserved.primary.number)


def staged(desk: Desk, number: int, name: str, data: bytes = b"bytes") -> tuple[Reserved, Figure, Job]:
    """A batch of one page, stored by its primary; and the Copy that its backup was ordered."""
    reserved = desk.reserve(number, page(name, data))
    primary = primary_of(desk, reserved)
    desk.take_jobs()
    desk.store_on(primary, record(name, reserved.version, data))
    (job,) = desk.take_jobs(Copy)
    return reserved, primary, job


def stored_twice(desk: Desk, number: int, name: str, data: bytes = b"bytes") -> int:
    """A batch that two servers have: its decision is handed to the writer, and not yet on disk."""
    reserved, _, job = staged(desk, number, name, data)
    desk.store_on(desk.figure(job.server), record(name, reserved.version, data))
    return reserved.version


# -- Reserve ---------------------------------------------------------------------------


def test_puts_and_reads_are_retryable_while_servers_rejoin_after_a_restart(desk: Desk) -> None:
    """They are known, and silent for longer than a server that runs ever is: they start, too."""
    desk.put(1, "/a", on=("web-1", "web-2"))
    again = Desk(store=desk.store)
    for waited_s in (0.0, 1.0, 0.5):
        again.wait(waited_s)
        assert again.get(Locate(["/a"])).later[0].retry_s > 0
        refusal = again.reserve(2, page("/b"))
        assert (refusal.code, refusal.retry_s > 0) == ("try-again", True)
        assert "0 of the 2 servers" in refusal.text
    again.wait(HASTY.dead_s)
    refusal = again.reserve(2, page("/b"))
    assert (refusal.code, refusal.retry_s > 0) == ("too-few-servers", True)


@pytest.mark.parametrize(
    ("waited_s", "deadline_s", "copies", "is_retried"),
    [(0, 30, 3, True), (0, 0.5, 3, False), (0, 30, 4, False), (HASTY.restart_s, 30, 3, False)],
    ids=["it may return", "the client cannot wait", "it would not be enough", "it stays away"],
)
def test_put_waits_for_a_dead_server_that_may_be_restarting(
    desk: Desk, waited_s: float, deadline_s: float, copies: int, is_retried: bool
) -> None:
    desk.die(desk.figures["web-1"])
    desk.wait(waited_s)
    refusal = desk.reserve(1, page("/a"), copies=copies, deadline_s=deadline_s)
    assert (refusal.code, refusal.retry_s > 0) == ("too-few-servers", is_retried)


def test_put_fails_at_once_if_too_few_usable_servers_are_registered(desk: Desk) -> None:
    assert isinstance(desk.commit(Drain("web-3")), Maintained)
    assert desk.reserve(1, page("/b"), copies=3).code == "too-few-servers", "one that is emptied takes none"
    again = Desk(store=desk.store)
    assert again.reserve(2, page("/b"), copies=4).code == "too-few-servers"


def test_reserve_chooses_a_version_of_this_epoch_and_a_live_primary(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), deadline_s=7.0)
    assert (epoch_of(reserved.version), reserved.epoch) == (desk.epoch, desk.epoch)
    assert primary_of(desk, reserved).name in desk.figures
    assert (reserved.skip, reserved.deadline_s) == ([], 7.0)


def test_repeated_reserve_returns_the_same_batch(desk: Desk) -> None:
    first = desk.reserve(1, page("/a"))
    again = desk.reserve(1, page("/a"))
    assert (again.version, again.primary) == (first.version, first.primary)
    assert desk.reserve(2, page("/a")).version != first.version
    assert len(desk.balancer.batches.open_batches) == 2


def test_reserve_after_commit_returns_the_same_version(desk: Desk) -> None:
    version = stored_twice(desk, 1, "/a")
    desk.fsync()
    again = desk.reserve(1, page("/a"))
    assert (again.version, again.primary, again.skip) == (version, None, [0])


def test_reserve_of_an_earlier_epoch_is_refused(desk: Desk) -> None:
    request = Reserve(batch_id(1), desk.epoch - 1, [page("/a")], 2, 30.0)
    assert desk.get(request).code == "stale"
    assert len(desk.balancer.batches.open_batches) == 0


@pytest.mark.parametrize(
    ("pages", "code"),
    [
        ([page("a")], "bad-name"),
        ([page("/_dws/x")], "bad-name"),
        ([page("/a"), page("/a")], "bad-request"),
        ([page("/a"), page("/b", known=False)], "bad-request"),
        ([PutPage("/a", 1, b"short")], "bad-request"),
        ([PutPage("/a", BATCH_MAX_BYTES, b""), PutPage("/b", 1, b"")], "over-bound"),
    ],
)
def test_a_faulty_reserve_is_refused(desk: Desk, pages: list[PutPage], code: str) -> None:
    assert desk.reserve(1, *pages).code == code
    assert len(desk.balancer.batches.open_batches) == 0


def test_one_page_may_be_larger_than_a_batch() -> None:
    desk = Desk("web-1")
    desk.join("web-2", bytes_free=2 * PAGE_MAX_BYTES)
    assert isinstance(desk.reserve(1, PutPage("/a", BATCH_MAX_BYTES + 1, b""), copies=1), Reserved)


def test_open_batch_limit_returns_a_retryable_error() -> None:
    desk = Desk("web-1", "web-2", config=Config(open_batches_max=2))
    desk.reserve(1, page("/a"))
    desk.reserve(2, page("/b"))
    refused = desk.reserve(3, page("/c"))
    assert refused.code == "try-again" and refused.retry_s > 0
    assert isinstance(desk.reserve(1, page("/a")), Reserved), "one that is open already is no further one"


# -- whom to store it on ---------------------------------------------------------------


def test_too_few_servers_is_a_clear_error(desk: Desk) -> None:
    desk.die(desk.figures["web-1"])
    desk.die(desk.figures["web-2"])
    refused = desk.reserve(1, page("/a"))
    assert refused.code == "too-few-servers" and "there are 1" in refused.text
    assert isinstance(desk.reserve(2, page("/a"), copies=1), Reserved)


def test_reserve_is_retryable_while_needed_servers_are_syncing(desk: Desk) -> None:
    desk.die(desk.figures["web-1"])
    figure = desk.figures["web-2"]
    figure.restart()
    desk.hello(figure)
    refused = desk.reserve(1, page("/a"))
    assert refused.code == "try-again" and refused.retry_s > 0
    desk.answer_asks()
    desk.beat(figure)
    assert isinstance(desk.reserve(1, page("/a")), Reserved)


def test_reserve_fails_on_full_servers_and_stored_pages_stay_visible() -> None:
    desk = Desk()
    for name in ("web-1", "web-2"):
        desk.join(name, bytes_free=1000)
    desk.put(1, "/a", b"x" * 400, on=("web-1", "web-2"))
    refused = desk.reserve(2, PutPage("/b", 5000, b""))
    assert refused.code == "full" and "5,000 bytes" in refused.text
    assert desk.version("/a")


def test_a_page_that_is_held_already_is_skipped(desk: Desk) -> None:
    version = desk.put(1, "/a", b"same", on=("web-1", "web-2"))
    reserved = desk.reserve(2, page("/a", b"same"), page("/b", b"new"))
    assert reserved.skip == [0]
    assert desk.reserve(3, page("/a", b"other")).skip == []
    assert desk.reserve(4, page("/a", b"same"), copies=3).skip == [], "three were asked for, there are two"
    assert desk.reserve(5, page("/a", b"same", content_type="text/css")).skip == []
    assert desk.version("/a") == version


def test_batch_of_unchanged_pages_commits_without_an_upload(desk: Desk) -> None:
    version = desk.put(1, "/a", b"same", on=("web-1", "web-2"))
    reserved = desk.reserve(2, page("/a", b"same"))
    assert reserved.primary is None and reserved.skip == [0]
    waiting = desk.await_(2)
    assert waiting not in desk.answers
    desk.fsync()
    assert desk.answers[waiting].state == "visible"
    assert desk.version("/a") == version, "it keeps the version it has"


def test_unchanged_page_is_not_skipped_if_a_needed_copy_is_on_a_dead_server(desk: Desk) -> None:
    desk.put(1, "/a", b"same", on=("web-1", "web-2"))
    desk.die(desk.figures["web-2"])
    assert desk.reserve(2, page("/a", b"same")).skip == []


# -- copies and the decision -----------------------------------------------------------


def test_batch_is_visible_after_two_copies_and_a_durable_decision(desk: Desk) -> None:
    reserved, primary, job = staged(desk, 1, "/a")
    assert job.server != primary.no
    assert job.message.source.number == primary.no
    assert job.message.records == [record("/a", reserved.version)]
    assert not desk.handed, "one copy decides nothing"
    desk.store_on(desk.figure(job.server), record("/a", reserved.version))
    assert [each.number for each in desk.handed] == [desk.store.decisions[-1].number + 1]
    assert desk.version("/a") == 0, "before its fsync it does not exist"
    desk.fsync()
    assert desk.version("/a") == reserved.version
    assert set(desk.balancer.catalog.pages["/a"].holders) == {primary.no, job.server}


def test_all_names_of_a_batch_appear_at_once(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), page("/b"), copies=1)
    primary = primary_of(desk, reserved)
    desk.store_on(primary, record("/a", reserved.version))
    assert not desk.handed, "half of a batch is no copy of it"
    desk.store_on(primary, record("/b", reserved.version))
    desk.fsync()
    assert desk.version("/a") == desk.version("/b") == reserved.version


def test_record_of_another_batch_does_not_count_as_a_copy(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), copies=1)
    desk.store_on(
        primary_of(desk, reserved), record("/b", reserved.version), record("/a", reserved.version + 99)
    )
    assert not desk.handed


def test_await_reports_each_copy_and_then_the_commit(desk: Desk) -> None:
    first = desk.reserve(1, page("/a"))
    primary = primary_of(desk, first)
    token = desk.await_(1, seen=0)
    desk.store_on(primary, record("/a", first.version))
    assert (desk.answers[token].state, desk.answers[token].stored) == ("open", 1)
    token = desk.await_(1, seen=1)
    assert token not in desk.answers
    (job,) = desk.take_jobs(Copy)
    desk.store_on(desk.figure(job.server), record("/a", first.version))
    assert (desk.answers[token].state, desk.answers[token].stored) == ("open", 2)
    token = desk.await_(1, seen=2)
    assert token not in desk.answers, "two copies, but the decision is not on disk"
    desk.fsync()
    assert (desk.answers[token].state, desk.answers[token].stored) == ("visible", 2)


def test_await_returns_the_open_state_when_it_times_out(desk: Desk) -> None:
    desk.reserve(1, page("/a"))
    token = desk.await_(1, patience_s=1.0)
    desk.wait(0.9)
    assert token not in desk.answers
    desk.wait(0.2)
    assert desk.answers[token] == Outcome("open", desk.reserve(1, page("/a")).version, 0, 2)


def direct(desk: Desk) -> tuple[Reserved, Figure, Figure]:
    """A small batch that its client is to bring to both: what was reserved, primary, backup."""
    reserved = desk.reserve(1, page("/a"), direct=True)
    (backup,) = reserved.backups
    return reserved, primary_of(desk, reserved), desk.figure(backup.number)


def test_direct_upload_to_all_targets_needs_no_copy_job(desk: Desk) -> None:
    reserved, primary, backup = direct(desk)
    assert backup is not primary and reserved.backups[0].incarnation == backup.incarnation
    desk.store_on(backup, record("/a", reserved.version))
    assert not desk.take_jobs(Copy), "the primary may come second"
    desk.store_on(primary, record("/a", reserved.version))
    desk.fsync()
    assert desk.version("/a") == reserved.version and not desk.take_jobs(Copy)


def test_small_upload_is_copied_by_a_job_by_default_and_its_outcome_names_the_job() -> None:
    desk = Desk("web-1", "web-2", config=Config())
    reserved = desk.reserve(1, page("/a"), direct=True)
    assert reserved.backups == []
    desk.store_on(primary := primary_of(desk, reserved), record("/a", reserved.version))
    assert len(desk.take_jobs(Copy)) == 1
    [backup] = set(desk.figures) - {primary.name}
    assert desk.get(Await(batch_id(1), 0, 1.0)).jobs == [(primary.name, backup)]


def test_backup_that_misses_a_direct_upload_gets_a_delayed_copy_job(desk: Desk) -> None:
    reserved, primary, backup = direct(desk)
    desk.store_on(primary, record("/a", reserved.version))
    desk.wait(0.8)
    assert not desk.take_jobs(Copy)
    desk.wait(0.4)
    (job,) = desk.take_jobs(Copy)
    assert (job.server, job.message.source.number) == (backup.no, primary.no)


def test_backup_that_dies_during_a_direct_upload_is_replaced(desk: Desk) -> None:
    reserved, primary, backup = direct(desk)
    desk.store_on(primary, record("/a", reserved.version))
    desk.die(backup)
    (job,) = desk.take_jobs(Copy)
    assert job.server not in (primary.no, backup.no)


def test_backup_with_the_batch_replaces_an_avoided_primary(desk: Desk) -> None:
    """Its disk is full, say: the client is sent to one that answers at once, and a third one stores it."""
    reserved, primary, backup = direct(desk)
    (third,) = [each for each in desk.figures.values() if each not in (primary, backup)]
    desk.store_on(backup, record("/a", reserved.version))
    again = desk.reserve(1, page("/a"), direct=True, avoid=(primary.no,))
    assert again.version == reserved.version and primary_of(desk, again) is backup
    assert [each.number for each in again.backups] == [third.no]
    desk.store_on(third, record("/a", reserved.version))
    desk.fsync()
    assert desk.version("/a") == reserved.version


def test_avoided_server_is_neither_primary_nor_backup(desk: Desk) -> None:
    _, primary, _ = direct(desk)
    again = desk.reserve(1, page("/a"), direct=True, avoid=(primary.no,))
    assert primary.no not in (again.primary.number, *(each.number for each in again.backups))


def test_backup_with_the_batch_becomes_primary_in_a_two_server_cluster() -> None:
    desk = Desk("web-1", "web-2")
    reserved, primary, backup = direct(desk)
    desk.store_on(backup, record("/a", reserved.version))
    assert primary_of(desk, reserved) is primary
    again = desk.reserve(1, page("/a"), direct=True, avoid=(primary.no,))
    assert primary_of(desk, again) is backup


def fall_silent(desk: Desk, figure: Figure) -> None:
    """Long enough to be suspect, and not dead."""
    desk.silent.add(figure.name)
    desk.wait(HASTY.suspect_s + 0.2)
    assert figure.no not in [
        server.number for server in desk.get(Status()).servers if server.state == "alive"
    ]


def test_copy_job_prefers_a_healthy_source_to_a_suspect_source() -> None:
    desk = Desk("web-1", "web-2", "web-3", "web-4")
    reserved = desk.reserve(1, page("/a"), copies=3, direct=True)
    first, second = primary_of(desk, reserved), desk.figure(reserved.backups[0].number)
    for figure in (first, second):
        desk.store_on(figure, record("/a", reserved.version))
    fall_silent(desk, first)
    desk.wait(1.0)
    jobs = desk.take_jobs(Copy)
    assert jobs and all(job.message.source.number == second.no for job in jobs)


def test_copies_with_different_metadata_fail_the_batch(desk: Desk) -> None:
    reserved, primary, backup = direct(desk)
    told = record("/a", reserved.version)
    desk.store_on(primary, told)
    desk.store_on(backup, replace(told, content_type="text/html"))
    desk.fsync()
    assert desk.version("/a") == 0
    assert "copies of /a differ" in desk.reserve(1, page("/a")).text


_numbers = itertools.count(1)


def targets_of(desk: Desk, size_bytes: int = 10, copies: int = 2, avoid: tuple[int, ...] = ()) -> list[int]:
    """Where a new batch goes."""
    number = next(_numbers)
    put = PutPage(f"/{number}", size_bytes, b"")
    reserved = desk.reserve(number, put, copies=copies, direct=True, avoid=avoid)
    return [reserved.primary.number, *(each.number for each in reserved.backups)]


def desk_with_thirty_filled_servers() -> Desk:
    desk = Desk(*(f"web-{number}" for number in range(1, 31)))
    for figure in desk.figures.values():
        desk.store_on(figure, record("/old", 1, bytes(20_000)))
        desk.beat(figure)
    return desk


@pytest.mark.parametrize("seed", range(3))
def test_burst_of_small_batches_fills_equally_busy_servers_evenly(seed: int) -> None:
    desk = Desk("web-1", "web-2", "web-3", "web-4", seed=seed)
    for figure, visits in zip(desk.figures.values(), (27, 80, 0, 0), strict=True):
        desk.beat(figure, visits=visits)
    batches = Counter(number for _ in range(200) for number in targets_of(desk, size_bytes=40_960))
    assert len(batches) == 4 and max(batches.values()) <= 1.15 * min(batches.values())


def test_small_batches_in_a_row_go_to_the_same_servers_for_a_moment() -> None:
    desk = desk_with_thirty_filled_servers()
    runs = [list(run) for _, run in itertools.groupby(targets_of(desk) for _ in range(320))]
    assert {len(run) for run in runs} <= {32, 64}
    assert len({number for run in runs for number in run[0]}) > 10, "the next ones go elsewhere"
    before = targets_of(desk)
    desk.wait(0.1)
    assert targets_of(desk) != before, "so do those that come later"


def test_small_batch_does_not_reuse_unsuitable_previous_targets() -> None:
    desk = desk_with_thirty_filled_servers()
    pair = targets_of(desk)
    assert targets_of(desk) == pair
    assert targets_of(desk, size_bytes=DIRECT_MAX_BYTES + 1)[0] not in pair
    assert len(targets_of(desk, copies=3)) == 3
    pair = targets_of(desk)
    second = targets_of(desk, avoid=(pair[1],))
    assert set(pair).isdisjoint(second)
    assert targets_of(desk) == second
    desk.die(desk.figure(second[1]))
    third = targets_of(desk)
    assert second[1] not in third
    desk.beat(desk.figure(third[0]), bytes_free=0)
    assert third[0] not in targets_of(desk)


@pytest.mark.parametrize(
    "pages",
    [
        [PutPage("/a", DIRECT_MAX_BYTES + 1, b"")],
        [PutPage("/a", DIRECT_MAX_BYTES, b""), PutPage("/b", 1, b"")],
        [page("/a", known=False)],
    ],
)
def test_batch_of_large_or_unknown_size_gets_no_direct_backups(desk: Desk, pages: list[PutPage]) -> None:
    assert desk.reserve(1, *pages, direct=True).backups == []
    assert len(desk.reserve(2, PutPage("/c", DIRECT_MAX_BYTES, b""), direct=True).backups) == 1
    assert desk.reserve(3, page("/d")).backups == [], "nobody asked"


@pytest.mark.parametrize("fail", [Desk.die, fall_silent], ids=["dead", "hung"])
def test_failed_backup_is_replaced_by_another_server(desk: Desk, fail: Callable[..., None]) -> None:
    reserved, primary, job = staged(desk, 1, "/a")
    fail(desk, desk.figure(job.server))
    (other,) = desk.take_jobs(Copy)
    assert other.server not in (primary.no, job.server)
    desk.store_on(desk.figure(other.server), record("/a", reserved.version))
    desk.fsync()
    assert desk.version("/a") == reserved.version


def test_hung_backup_that_recovers_can_still_complete_the_batch(desk: Desk) -> None:
    """What it was ordered stands; and one copy too many is ordered, no more."""
    reserved, _, job = staged(desk, 1, "/a")
    fall_silent(desk, desk.figure(job.server))
    assert len(desk.take_jobs(Copy)) == 1
    desk.silent.clear()
    desk.wait(0.5)
    assert not desk.take_jobs(Copy)
    desk.store_on(desk.figure(job.server), record("/a", reserved.version))
    desk.fsync()
    assert desk.version("/a") == reserved.version and desk.balancer.dispatcher.pending_jobs() == 0


def test_only_available_backup_gets_one_copy_job_while_suspect() -> None:
    desk = Desk("web-1", "web-2")
    reserved = desk.reserve(1, page("/a"))
    primary = primary_of(desk, reserved)
    (backup,) = [figure for figure in desk.figures.values() if figure is not primary]
    fall_silent(desk, backup)
    desk.store_on(primary, record("/a", reserved.version))
    assert [job.server for job in desk.take_jobs(Copy)] == [backup.no]
    desk.wait(0.5)
    assert not desk.take_jobs(Copy)


def test_backup_that_fails_to_copy_is_replaced_by_another_server(desk: Desk) -> None:
    reserved, primary, job = staged(desk, 1, "/a")
    backup = desk.figure(job.server)
    desk.report(CopyFailed(backup.incarnation, batch_id(1), reserved.version, "disk full"))
    (other,) = desk.take_jobs(Copy)
    assert other.server not in (primary.no, job.server)


def test_failed_backups_are_not_retried_immediately(desk: Desk) -> None:
    reserved, primary, job = staged(desk, 1, "/a")
    tried, jobs = set(), [job]
    while jobs:
        backup = desk.figure(jobs[0].server)
        assert backup.no not in tried
        tried.add(backup.no)
        desk.report(CopyFailed(backup.incarnation, batch_id(1), reserved.version, "disk full"))
        jobs = desk.take_jobs(Copy)
    assert tried == {figure.no for figure in desk.figures.values()} - {primary.no}


def fail_copy(desk: Desk, job: Job, version: int, code: str) -> None:
    desk.report(CopyFailed(desk.figure(job.server).incarnation, batch_id(1), version, "failed", code=code))


@pytest.mark.parametrize("servers", [2, 3])
def test_a_batch_fails_once_all_possible_backups_are_full(servers: int) -> None:
    desk = Desk(*(f"web-{number}" for number in range(servers)))
    reserved, _, job = staged(desk, 1, "/a")
    for _ in range(servers - 2):
        fail_copy(desk, job, reserved.version, "full")
        assert desk.outcome(1).state == OPEN
        (job,) = desk.take_jobs(Copy)
    fail_copy(desk, job, reserved.version, "full")
    error = desk.get(Await(batch_id(1), 16, 1.0))
    assert error.code == "full" and desk.figure(job.server).name in error.text
    assert desk.get(Abort(batch_id(1))).state == NEVER


def test_a_copy_that_keeps_failing_is_not_reported_as_progress() -> None:
    desk = Desk("web-1", "web-2")
    reserved, _, job = staged(desk, 1, "/a")
    copying = []
    for _ in range(4):
        fail_copy(desk, job, reserved.version, "integrity")
        desk.wait(1.2)
        (job,) = desk.take_jobs(Copy)
        copying.append(desk.outcome(1).copying)
    assert copying == [True, True, False, False]


def test_upload_to_an_unassigned_server_triggers_only_the_missing_copy(desk: Desk) -> None:
    """Neither of those that were meant to have it: each of them might take the one copy that is missing."""
    reserved = desk.reserve(1, page("/a"))
    meant = primary_of(desk, reserved)
    desk.store_on(
        next(each for each in desk.figures.values() if each is not meant), record("/a", reserved.version)
    )
    assert len(desk.take_jobs(Copy)) == 1


def test_copy_jobs_switch_to_a_surviving_holder_when_the_source_dies() -> None:
    desk = Desk("web-1", "web-2", "web-3", "web-4")
    reserved = desk.reserve(1, page("/a"), copies=3)
    primary = primary_of(desk, reserved)
    desk.store_on(primary, record("/a", reserved.version))
    first, second = desk.take_jobs(Copy)
    desk.store_on(desk.figure(first.server), record("/a", reserved.version))
    desk.die(primary)
    sources = {job.server: job.message.source.number for job in desk.take_jobs(Copy)}
    assert sources and set(sources.values()) == {first.server}
    assert second.server in sources, "whoever copies from the dead one is told where else to copy from"


def test_a_copy_on_a_server_that_died_does_not_count(desk: Desk) -> None:
    reserved, primary, job = staged(desk, 1, "/a")
    desk.die(primary)
    desk.store_on(desk.figure(job.server), record("/a", reserved.version))
    assert not desk.handed
    desk.silent.clear()
    desk.rejoin(primary)
    assert [each.version for each in desk.handed] == [reserved.version], "it counts again when it is back"


def test_a_copy_that_was_found_damaged_does_not_count(desk: Desk) -> None:
    names = ("/a", "/b")
    reserved = desk.reserve(1, *(page(name) for name in names))
    primary = primary_of(desk, reserved)
    desk.store_on(primary, *(record(name, reserved.version) for name in names))
    (job,) = desk.take_jobs(Copy)
    desk.store_on(primary, drop=(("/b", reserved.version),))
    backup = desk.figure(job.server)
    desk.store_on(backup, *(record(name, reserved.version) for name in names))
    assert not desk.handed, "one server has all of it"
    (again,) = desk.take_jobs(Copy)
    desk.store_on(desk.figure(again.server), *(record(name, reserved.version) for name in names))
    assert [each.version for each in desk.handed] == [reserved.version]


def test_copies_that_differ_are_never_decided(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a", known=False))
    token = desk.await_(1, seen=2)
    desk.store_on(desk.figures["web-1"], record("/a", reserved.version, b"one"))
    desk.store_on(desk.figures["web-2"], record("/a", reserved.version, b"two"))
    assert desk.answers[token].state == "never" and "differ" in desk.answers[token].text
    assert not desk.handed


def test_copy_that_differs_from_its_reservation_fails_the_batch(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a", b"announced"))
    desk.store_on(desk.figures["web-1"], record("/a", reserved.version, b"stored"))
    assert desk.outcome(1).state == "never"


def test_late_mismatching_copy_is_neither_counted_nor_deleted(desk: Desk) -> None:
    """It counts for nothing, is named to no reader, and is not deleted either: who knows which is right."""
    version = desk.put(1, "/a", b"right", on=("web-1", "web-2"))
    third = desk.figures["web-3"]
    desk.store_on(third, record("/a", version, b"wrong"))
    assert third.no not in desk.balancer.catalog.pages["/a"].holders
    desk.wait(desk.config.garbage_s + 1)
    assert not desk.take_jobs(Drop)
    check_catalog(desk.balancer.catalog)


# -- a lost primary --------------------------------------------------------------------


def test_lost_primary_is_reported_and_replaced_under_the_same_version(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    token = desk.await_(1)
    desk.die(primary_of(desk, reserved))
    assert desk.answers[token].lost and desk.answers[token].state == "open"
    again = desk.reserve(1, page("/a"))
    assert again.version == reserved.version
    assert again.primary.number != reserved.primary.number


def test_primary_restart_reports_the_staged_upload_as_lost(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    primary = primary_of(desk, reserved)
    token = desk.await_(1)
    primary.restart()
    desk.hello(primary)
    assert desk.answers[token].lost
    desk.answer_asks()
    desk.beat(primary)
    assert desk.reserve(1, page("/a")).version == reserved.version


def test_avoided_primary_is_replaced_unless_it_has_stored_the_batch(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    primary = primary_of(desk, reserved)
    again = desk.reserve(1, page("/a"), avoid=(primary.no,))
    assert again.primary.number != primary.no and again.version == reserved.version
    desk.store_on(desk.figure(again.primary.number), record("/a", reserved.version))
    kept = desk.reserve(1, page("/a"), avoid=(again.primary.number,))
    assert kept.primary.number == again.primary.number


def test_a_primary_that_is_suspect_is_not_lost(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    desk.silent.add(primary_of(desk, reserved).name)
    desk.wait(desk.config.suspect_s + 0.2)
    assert not desk.outcome(1).lost


# -- conditions ------------------------------------------------------------------------


def test_reserve_reports_a_failed_condition_immediately(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    for number, refused in (
        (2, desk.reserve(2, page("/a", b"new", ABSENT), page("/b"))),
        (3, desk.reserve(3, page("/a", b"new", version + 1))),
        (4, desk.reserve(4, page("/c", b"new", version))),
    ):
        assert refused.code == "conflict" and len(refused.names) == 1
        assert desk.outcome(number).state == "conflict"
    assert isinstance(desk.reserve(5, page("/a", b"new", version)), Reserved)


def test_batch_id_stays_refused_after_a_conflict_at_reserve(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    assert desk.reserve(2, page("/a", b"new", ABSENT)).code == "conflict"
    desk.remove(3, "/a")
    desk.fsync()
    assert desk.reserve(2, page("/a", b"new", ABSENT)).code == "conflict", "a late repetition of a request"
    assert desk.outcome(2).state == "conflict"


def test_conditions_are_checked_again_at_the_decision(desk: Desk) -> None:
    late = desk.reserve(1, page("/a", b"late", ABSENT), copies=1)
    desk.put(2, "/a", b"early", on=("web-2", "web-3"))
    token = desk.await_(1, seen=1)
    desk.store_on(primary_of(desk, late), record("/a", late.version, b"late"))
    assert desk.answers[token].state == "conflict" and desk.answers[token].names == ["/a"]
    assert not desk.handed


def test_conflict_with_a_pending_decision_is_reported_after_its_fsync(desk: Desk) -> None:
    first = desk.reserve(1, page("/a", b"1", ABSENT), copies=1)
    second = desk.reserve(2, page("/a", b"2", ABSENT), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", first.version, b"1"))
    desk.store_on(desk.figures["web-1"], record("/a", second.version, b"2"))
    tokens = [desk.await_(1, seen=1), desk.await_(2, seen=1)]
    assert [each.version for each in desk.handed] == [first.version], (
        "it sees what is handed, not only visible"
    )
    assert not desk.answers.keys() & set(tokens), "a crash now would undo the reason for the conflict"
    desk.fsync()
    assert [desk.answers[token].state for token in tokens] == ["visible", "conflict"]


def test_version_condition_conflicts_with_a_pending_removal(desk: Desk) -> None:
    first = desk.reserve(1, page("/a", b"1"), copies=1)
    removal = desk.reserve(2, page("/b"), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", first.version, b"1"))
    desk.store_on(desk.figures["web-1"], record("/b", removal.version))
    desk.fsync()
    desk.remove(3, "/a")
    absent = desk.reserve(4, page("/a", b"4", first.version), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", absent.version, b"4"))
    token = desk.await_(4, seen=1)
    desk.fsync()
    assert desk.answers[token].state == "conflict", "the removal was decided before it"


def test_batch_conflicts_if_a_skipped_page_changes_before_commit(desk: Desk) -> None:
    desk.put(1, "/a", b"same", on=("web-1", "web-2"))
    reserved = desk.reserve(2, page("/a", b"same"), page("/b", b"new"), copies=1)
    assert reserved.skip == [0]
    desk.put(3, "/a", b"other", on=("web-1", "web-2"))
    token = desk.await_(2, seen=1)
    desk.store_on(primary_of(desk, reserved), record("/b", reserved.version, b"new"))
    assert desk.answers[token].state == "conflict" and desk.answers[token].names == ["/a"]


def test_puts_of_one_name_are_decided_in_turn_and_the_later_decision_wins(desk: Desk) -> None:
    first, second = desk.reserve(1, page("/a", b"1"), copies=1), desk.reserve(2, page("/a", b"2"), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", second.version, b"2"))
    waiting = desk.await_(1, seen=9)
    desk.store_on(desk.figures["web-1"], record("/a", first.version, b"1"))
    desk.await_(1, seen=9, asked=desk.answers[waiting].asked)
    assert [each.version for each in desk.handed] == [second.version, first.version]
    desk.fsync(1)
    assert desk.version("/a") == second.version
    desk.fsync(1)
    assert desk.version("/a") == first.version, "versions name puts; they do not order them"


# -- clients that are gone -----------------------------------------------------------------


class Race:
    """A put of /a whose client may be gone, and what others do with the page before it has its copies."""

    def __init__(self, desk: Desk, deadline_s: float = 30.0, condition: int = ANY) -> None:
        self.desk = desk
        self.version = desk.reserve(1, page("/a", b"old", condition), copies=1, deadline_s=deadline_s).version

    def others_put(self, number: int = 2, name: str = "/a") -> int:
        return self.desk.put(number, name, b"%d" % number, on=("web-1", "web-2"))

    def others_remove(self, number: int = 3, name: str = "/a") -> None:
        self.desk.remove(number, name)
        self.desk.fsync()

    def arrive(self) -> None:
        """Its copy is stored."""
        self.desk.store_on(self.desk.figures["web-1"], record("/a", self.version, b"old"))

    def asked(self, token: int) -> int:
        """What its client is asked by this answer."""
        outcome = self.desk.answers[token]
        assert outcome.state == "open" and outcome.asked
        return int(outcome.asked)


def overtaken(desk: Desk, again: int = 0) -> tuple[Race, int]:
    """Let newer puts overtake a put and `again` of its confirmations. Return it and its last Await token."""
    race = Race(desk)
    waiting = desk.await_(1, seen=9)
    race.others_put()
    race.arrive()
    for number in range(10, 10 + again):
        race.others_put(number)
        waiting = desk.await_(1, seen=9, asked=race.asked(waiting))
    return race, waiting


def test_abandoned_put_does_not_overwrite_a_newer_write(desk: Desk) -> None:
    race = Race(desk)
    newer = race.others_put()
    race.arrive()
    assert not desk.handed
    desk.wait(31.0)
    assert desk.version("/a") == newer and desk.outcome(1).state == "never"


def test_abandoned_create_only_put_does_not_revive_a_removed_page(desk: Desk) -> None:
    race = Race(desk, condition=ABSENT)
    race.others_put()
    race.others_remove()
    race.arrive()
    assert not desk.handed and desk.version("/a") == 0


def test_abandoned_put_does_not_overwrite_a_newer_put_of_unchanged_bytes(desk: Desk) -> None:
    """Nothing is stored then, and all the same its client was told that the page has these bytes."""
    before = desk.put(9, "/a", b"good", on=("web-1", "web-2"))
    race = Race(desk)
    assert desk.reserve(2, page("/a", b"good")).skip == [0]
    desk.fsync()
    race.arrive()
    assert not desk.handed and desk.version("/a") == before


def test_abandoned_put_commits_if_its_page_has_not_changed(desk: Desk) -> None:
    before = desk.put(9, "/a", on=("web-1", "web-2"))
    race = Race(desk)
    race.others_put(name="/b")
    race.others_remove(name="/c")
    race.arrive()
    desk.fsync()
    assert desk.version("/a") == race.version != before


def test_overtaken_put_commits_after_its_waiting_client_confirms(desk: Desk) -> None:
    race = Race(desk)
    waiting = desk.await_(1, seen=9)
    race.others_put()
    assert waiting not in desk.answers, "there is no hurry before it has its copies"
    race.arrive()
    desk.await_(1, seen=9, asked=race.asked(waiting))
    desk.fsync()
    assert desk.version("/a") == race.version


def test_late_await_of_an_overtaken_put_gets_a_confirmation_request_at_once(desk: Desk) -> None:
    race = Race(desk)
    race.others_put()
    race.arrive()
    for _ in range(2):
        question = race.asked(desk.await_(1, seen=9))
        assert not desk.handed
    token = desk.await_(1, seen=9, asked=question)
    desk.fsync()
    assert desk.answers[token].state == "visible"


def test_put_needs_another_confirmation_if_its_page_changes_again(desk: Desk) -> None:
    race, waiting = overtaken(desk)
    race.others_put(4)
    again = desk.await_(1, seen=9, asked=race.asked(waiting))
    assert not desk.handed
    race.others_put(5, name="/b")
    desk.await_(1, seen=9, asked=race.asked(again))
    desk.fsync()
    assert desk.version("/a") == race.version


def test_old_client_confirms_a_put_by_repeating_await(desk: Desk) -> None:
    race = Race(desk)
    waiting = desk.await_(1, seen=9, asked=-1)
    race.others_put()
    race.arrive()
    assert race.asked(waiting) and not desk.handed
    desk.await_(1, seen=9, asked=-1)
    desk.fsync()
    assert desk.version("/a") == race.version


def test_confirmation_stays_valid_while_lost_copies_are_stored_again(desk: Desk) -> None:
    race, waiting = overtaken(desk)
    web = desk.figures["web-1"]
    desk.store_on(web, drop=(("/a", race.version),))
    desk.await_(1, seen=9, asked=race.asked(waiting))
    assert not desk.handed
    race.arrive()
    desk.fsync()
    assert desk.version("/a") == race.version


def test_repeatedly_overtaken_put_gets_priority_over_new_writes(desk: Desk) -> None:
    """While its answer is on the way others have always changed the page again."""
    race, waiting = overtaken(desk, again=8)
    other = desk.reserve(20, page("/a", b"20"), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", other.version, b"20"))
    assert not desk.handed, "who comes now gives way"
    race.others_put(21, name="/b")
    desk.await_(1, seen=9, asked=race.asked(waiting))
    desk.fsync()
    assert desk.version("/a") == race.version
    # Who gave way is not forgotten.
    waiting = desk.await_(20, seen=9)
    desk.wait(0.1)
    desk.await_(20, seen=9, asked=race.asked(waiting))
    desk.fsync()
    assert desk.version("/a") == other.version


def test_overtaken_put_blocks_new_writes_only_briefly(desk: Desk) -> None:
    overtaken(desk, again=8)
    other = desk.reserve(20, page("/a", b"20"), copies=1)
    desk.store_on(desk.figures["web-1"], record("/a", other.version, b"20"))
    desk.wait(1.2)
    desk.fsync()
    assert desk.version("/a") == other.version


def test_unconfirmed_batch_is_aborted_after_a_minute() -> None:
    """Its deadline may be hours away, and its copies take room."""
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, stage_idle_s=600.0))
    race = Race(desk, deadline_s=3_600.0)
    race.others_put()
    race.arrive()
    desk.wait(59.0)
    assert desk.balancer.batches.open_batches
    desk.wait(2.0)
    assert not desk.balancer.batches.open_batches
    outcome = desk.outcome(1)
    assert outcome.state == "never" and "did not confirm this batch" in outcome.text


def test_repeated_reserve_cancels_the_confirmation_timeout() -> None:
    desk = Desk("web-1", "web-2", "web-3", config=replace(HASTY, stage_idle_s=600.0))
    race = Race(desk, deadline_s=3_600.0)
    race.others_put()
    race.arrive()
    race.asked(desk.await_(1, seen=9))
    desk.reserve(1, page("/a", b"old"), copies=1)
    desk.wait(70.0)
    desk.await_(1, seen=9, asked=race.asked(desk.await_(1, seen=9)))
    desk.fsync()
    assert desk.version("/a") == race.version


def test_delayed_removal_of_a_newer_version_requires_confirmation(desk: Desk) -> None:
    known = desk.get(Ping()).decision
    newer = desk.put(1, "/a", on=("web-1", "web-2"))
    for _ in range(2):
        token = desk.remove(2, "/a", decision=known)
        question = desk.answers[token].asked
        assert question and not desk.handed and desk.version("/a") == newer
    token = desk.await_(2, asked=question)
    desk.fsync()
    assert desk.answers[token].state == "visible" and not desk.version("/a")


def test_a_removal_is_decided_at_once_if_nothing_came_in_between(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.remove(2, "/a", decision=desk.get(Ping()).decision)
    desk.fsync()
    assert not desk.version("/a")


# -- ends ------------------------------------------------------------------------------


def test_expired_batch_cannot_be_committed(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), copies=1, deadline_s=2.0)
    token = desk.await_(1, seen=1, patience_s=60.0)
    desk.wait(2.2)
    assert desk.answers[token].state == "never" and "0 of 1" in desk.answers[token].text
    desk.store_on(primary_of(desk, reserved), record("/a", reserved.version))
    assert not desk.handed
    assert desk.reserve(1, page("/a"), copies=1).code == "never", "its id is refused from now on"


def test_an_abort_ends_an_open_batch_and_is_repeatable(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), copies=1)
    assert desk.get(Abort(batch_id(1))).state == "never"
    assert desk.get(Abort(batch_id(1))).state == "never"
    desk.store_on(primary_of(desk, reserved), record("/a", reserved.version))
    assert not desk.handed and desk.outcome(1).state == "never"


def test_abort_or_deadline_during_commit_waits_for_the_result(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"), copies=1, deadline_s=3.0)
    desk.store_on(primary_of(desk, reserved), record("/a", reserved.version))
    abort = desk.ask(Abort(batch_id(1)))
    assert abort not in desk.answers
    desk.wait(5.0)
    assert abort not in desk.answers, "the deadline passed, the write goes on"
    assert desk.outcome(1).state == "open"
    desk.fsync()
    assert desk.answers[abort].state == "visible"
    assert desk.version("/a") == reserved.version


def test_abort_of_a_conflicting_batch_waits_for_the_pending_decision(desk: Desk) -> None:
    first, second = (desk.reserve(number, page("/a", b"x", ABSENT), copies=1) for number in (1, 2))
    for each in (first, second):
        desk.store_on(desk.figures["web-1"], record("/a", each.version, b"x"))
    abort = desk.ask(Abort(batch_id(2)))
    assert abort not in desk.answers
    desk.fsync()
    assert desk.answers[abort].state == "conflict"


def test_batch_is_not_reported_lost_if_its_holder_dies_during_commit(desk: Desk) -> None:
    """All holders die during the fsync: the client is not sent to stage it again."""
    reserved = desk.reserve(1, page("/a"), copies=1)
    primary = primary_of(desk, reserved)
    desk.store_on(primary, record("/a", reserved.version))
    desk.die(primary)
    assert not desk.outcome(1).lost
    desk.fsync()
    assert desk.outcome(1).state == "visible"


def test_unknown_batch_id_is_refused_after_await_or_abort(desk: Desk) -> None:
    assert desk.get(Await(batch_id(1), 0, 5.0)).state == "never"
    assert desk.reserve(1, page("/a")).code == "never"
    token = desk.remove(1, "/a")
    assert desk.answers[token].state == "never"
    assert desk.get(Abort(batch_id(2))).state == "never"
    assert desk.reserve(2, page("/a")).code == "never"


def test_batch_outcomes_are_available_after_a_restart(desk: Desk) -> None:
    version = stored_twice(desk, 1, "/a")
    desk.fsync()
    handed = stored_twice(desk, 2, "/b")  # and the balancer dies before its fsync
    after = Desk(config=HASTY, store=desk.store)
    after.now = desk.now
    assert (after.outcome(1).state, after.outcome(1).version) == ("visible", version)
    assert after.outcome(2).state == "never"
    assert after.version("/a") == version and after.version("/b") == 0
    after.figures = desk.figures
    for figure in after.figures.values():
        after.rejoin(figure)
    assert not after.handed, "a batch of an earlier epoch is never decided"
    assert epoch_of(after.reserve(3, page("/c")).version) > epoch_of(handed)


def test_the_catalog_remembers_an_id_until_ten_minutes_after_its_deadline() -> None:
    desk = Desk("web-1", config=HASTY)
    reserved = desk.reserve(1, page("/a"), copies=1, deadline_s=30.0)
    desk.wait(10.0)
    desk.store_on(primary_of(desk, reserved), record("/a", reserved.version))
    (decision,) = desk.handed
    assert decision.keep_s == pytest.approx(20.0 + desk.config.batch_memory_s)


# -- rm --------------------------------------------------------------------------------


def test_rm_removes_all_pages_in_one_decision(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.put(2, "/b", on=("web-1", "web-2"))
    token = desk.remove(3, "/a", "/b", "/never-was")
    assert token not in desk.answers and desk.version("/a"), "not before its fsync"
    (decision,) = desk.handed
    assert decision.removes == ["/a", "/b", "/never-was"]
    desk.fsync()
    assert desk.answers[token].state == "visible" and desk.answers[token].names == ["/never-was"]
    assert not desk.balancer.catalog.pages


def test_rm_sent_twice_is_one_decision(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    tokens = [desk.remove(2, "/a"), desk.remove(2, "/a")]
    assert len(desk.handed) == 1
    desk.fsync()
    assert [desk.answers[token].state for token in tokens] == ["visible", "visible"]
    assert desk.answers[desk.remove(2, "/a")].state == "visible", "and after it, too"
    assert not desk.handed


def test_rm_is_refused_for_a_failed_condition_wrong_epoch_or_bad_name(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    assert desk.answers[desk.remove(2, "/a", condition=version + 1)].state == "conflict"
    stale = Remove(batch_id(3), desk.epoch + 1, [RemovePage("/a")], 30.0)
    assert desk.get(stale).code == "stale"
    assert desk.get(Remove(batch_id(4), desk.epoch, [RemovePage("a")], 30.0)).code == "bad-name"
    assert desk.version("/a") == version


def test_rm_with_two_conditions_for_one_page_is_refused(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    pages = [RemovePage("/a", version + 1), RemovePage("/a", version)]
    assert desk.get(Remove(batch_id(2), desk.epoch, pages, 30.0)).code == "bad-request"
    assert desk.version("/a") == version


# -- bounds ----------------------------------------------------------------------------


def test_one_backup_can_have_a_copy_job_for_every_open_batch() -> None:
    """With two servers every batch has the same backup; however slow it is, orders do not overflow."""
    desk = Desk(config=Config(open_batches_max=300))
    desk.join("web-1", bytes_free=GIB)
    desk.join("web-2", bytes_free=GIB)
    for number in range(1, 301):
        reserved = desk.reserve(number, page(f"/{number}"))
        desk.store_on(desk.figures["web-1"], record(f"/{number}", reserved.version))
    assert desk.balancer.dispatcher.pending_jobs() == 300
    assert isinstance(desk.reserve(301, page("/more")), Error)


def test_batch_past_the_open_state_can_only_commit_or_conflict() -> None:
    """A batch leaves OPEN by one of seven events; a write, once begun, ends in one way."""
    assert {before for before, _ in TRANSITIONS} == {OPEN, DECIDING, DOOMED}
    assert {after for (before, _), after in TRANSITIONS.items() if before != OPEN} == {VISIBLE, CONFLICT}
    assert NEVER in TRANSITIONS.values()
