"""Pairs of servers that cannot talk: how they are found, what they are not used for, when they are again.

On a whole balancer (desk.py), whose servers say whether they reach each other.
"""

from typing import Any

import pytest

from dws.balancer.members import partitions
from dws.protocol.messages import Copy, CopyFailed, Reach, Reached, Rebalance, Status
from tests.balancer.desk import Desk, Figure, Job, batch_id, page, record

ONE_TWO = frozenset({"web-1", "web-2"})
NEXT_LOOK_S = partitions._AGAIN_MAX_S + partitions._TIMEOUT_S


@pytest.fixture
def desk() -> Desk:
    return Desk("web-1", "web-2", "web-3", "web-4")


def resting(desk: Desk) -> list[tuple[str, str]]:
    return sorted(tuple(sorted((pair.server, pair.other))) for pair in desk.get(Status()).pairs)  # type: ignore[misc]


def cut(desk: Desk, *names: str) -> None:
    """The pair is cut, and the balancer has found out."""
    desk.cut.add(frozenset(names))
    desk.wait(30.0)
    assert tuple(sorted(names)) in resting(desk)
    desk.take_jobs()


def fail(desk: Desk, job: Job, version: int = 1, silent: bool = True) -> None:
    """The order's source did not answer."""
    source, target = job.message.source, desk.figure(job.server)
    text = f"{source.name} did not answer"
    told = (source.number, job.message.job, "integrity", silent)
    desk.report(CopyFailed(target.incarnation, batch_id(1), version, text, *told))


def ordered(desk: Desk, copies: int = 2) -> tuple[int, Job]:
    """A batch that its primary has, and the order to copy it."""
    reserved = desk.reserve(1, page("/a"), copies=copies)
    desk.store_on(desk.figure(reserved.primary.number), record("/a", reserved.version))
    return reserved.version, desk.take_jobs(Copy)[0]


def route(desk: Desk, job: Job) -> frozenset[str]:
    return frozenset({job.message.source.name, desk.figure(job.server).name})


# -- how they are found -------------------------------------------------------------------------


def test_no_server_pair_is_blocked_in_a_healthy_network(desk: Desk) -> None:
    desk.wait(60.0)
    assert not resting(desk) and not desk.balancer.partitions._states


def test_copy_timeout_reroutes_the_copy_and_later_uploads(desk: Desk) -> None:
    version, job = ordered(desk)
    desk.cut.add(route(desk, job))
    fail(desk, job, version)
    (other,) = desk.take_jobs(Copy)
    assert route(desk, other) != route(desk, job)
    assert resting(desk) == [tuple(sorted(route(desk, job)))]
    for number in range(2, 60):
        reserved = desk.reserve(number, page(f"/{number}"), direct=True)
        assert frozenset({reserved.primary.name, reserved.backups[0].name}) != route(desk, job)
        desk.wait(0.1)


def test_copy_failure_without_the_silent_flag_blocks_no_pair(desk: Desk) -> None:
    version, job = ordered(desk)
    fail(desk, job, version, silent=False)
    assert not resting(desk)


def test_single_copy_timeout_blocks_a_pair_only_briefly(desk: Desk) -> None:
    version, job = ordered(desk)
    fail(desk, job, version)
    assert resting(desk)
    desk.wait(partitions._BLOCK_S + 1.5)
    assert not resting(desk)


def test_probes_detect_a_partition_but_tolerate_a_single_failure(desk: Desk) -> None:
    desk.cut.add(ONE_TWO)
    while not desk.balancer.partitions._states:
        desk.wait(0.1)
    desk.cut.clear()
    desk.wait(5.0)
    assert not resting(desk)
    desk.cut.add(ONE_TWO)
    desk.wait(15.0)
    assert resting(desk) == [("web-1", "web-2")]


def test_hung_server_is_not_treated_as_a_partition(desk: Desk) -> None:
    version, job = ordered(desk)
    desk.silent.add(job.message.source.name)
    desk.wait(1.0)
    fail(desk, job, version)
    desk.wait(10.0)
    assert not resting(desk)


# -- when they are used again ---------------------------------------------------------------------


def test_pair_is_unblocked_soon_after_a_long_partition_heals(desk: Desk) -> None:
    cut(desk, "web-1", "web-2")
    desk.wait(3 * partitions._BLOCK_MAX_S)
    assert resting(desk)
    desk.cut.clear()
    desk.wait(NEXT_LOOK_S)
    assert not resting(desk)


def test_reachable_pair_with_failing_copies_is_blocked_with_backoff(desk: Desk) -> None:
    """As where large packets alone are lost."""
    _, job = ordered(desk)
    rests = []
    for _ in range(7):
        began = desk.now
        assert desk.balancer.partitions.silent(job.server, job.message.source.number, desk.now)
        while resting(desk):
            desk.wait(0.5)
        rests.append(desk.now - began)
    assert rests == sorted(rests) and rests[-1] > 50 and rests[0] < 4
    assert max(rests) < partitions._BLOCK_MAX_S + 3


def test_one_way_partition_is_detected_in_either_direction(desk: Desk) -> None:
    """As where a firewall lets connections begin from one side alone."""
    deaf = ""

    def answer(figure: Figure, question: Any) -> Any:
        return Reached(figure.name != deaf or {deaf, question.server.name} != ONE_TWO)

    desk.overrides[Reach] = answer
    for deaf in ("web-1", "web-2", "web-1"):
        desk.wait(30.0)
        assert [pair.server for pair in desk.get(Status()).pairs] == [deaf]
        deaf = ""
        desk.wait(NEXT_LOOK_S)
        assert not resting(desk)


def test_server_death_clears_its_blocked_pairs(desk: Desk) -> None:
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-2"])
    assert not resting(desk)
    desk.silent.clear()
    desk.rejoin(desk.figures["web-2"])
    assert not resting(desk)


# -- what they are not used for -----------------------------------------------------------------------


def test_pending_copy_is_rerouted_when_a_partition_is_detected(desk: Desk) -> None:
    _, job = ordered(desk)
    desk.cut.add(route(desk, job))
    desk.wait(15.0)
    routes = [route(desk, each) for each in desk.take_jobs(Copy)]
    assert [each for each in routes if each != route(desk, job)]


def test_upload_targets_stay_on_one_side_of_a_partition(desk: Desk) -> None:
    for one in ("web-1", "web-2"):
        for other in ("web-3", "web-4"):
            desk.cut.add(frozenset({one, other}))
    desk.wait(40.0)
    found = set()
    for number in range(1, 40):
        reserved = desk.reserve(number, page(f"/{number}"), direct=True)
        found.add(frozenset({reserved.primary.name, reserved.backups[0].name}))
        desk.wait(0.1)
    assert found == {ONE_TWO, frozenset({"web-3", "web-4"})}


def test_put_retries_the_only_pair_and_reports_the_partition() -> None:
    desk = Desk("web-1", "web-2")
    cut(desk, "web-1", "web-2")
    reserved = desk.reserve(1, page("/a"), deadline_s=10.0)
    desk.store_on(desk.figure(reserved.primary.number), record("/a", reserved.version))
    tried = 0
    for _ in range(9):
        for job in desk.take_jobs(Copy):
            tried += 1
            fail(desk, job, reserved.version)
        desk.wait(1.0)
    assert tried > 3
    desk.wait(2.0)
    outcome = desk.outcome(1)
    assert outcome.state == "never" and "cannot reach" in outcome.text


def test_repair_avoids_blocked_server_pairs(desk: Desk) -> None:
    for number in range(1, 9):
        desk.put(number, f"/{number}", on=("web-1", "web-4"))
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-4"])
    jobs = desk.take_jobs(Copy)
    assert jobs and {route(desk, job) for job in jobs} == {frozenset({"web-1", "web-3"})}


def test_timed_out_repair_is_rerouted_immediately(desk: Desk) -> None:
    for number in range(1, 9):
        desk.put(number, f"/{number}", on=("web-1", "web-4"))
    desk.take_jobs()
    desk.die(desk.figures["web-4"])
    (job,) = desk.take_jobs(Copy)
    desk.cut.add(route(desk, job))
    fail(desk, job)
    desk.wait(0.3)
    (other,) = desk.take_jobs(Copy)
    assert route(desk, other) != route(desk, job)
    assert len(other.message.records) == 8, "no page is suspected, so all go together"


def test_repair_retries_the_only_pair_and_reports_the_partition() -> None:
    desk = Desk("web-1", "web-2", "web-3")
    desk.put(1, "/a", on=("web-1", "web-3"))
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-3"])
    (job,) = desk.take_jobs(Copy)
    fail(desk, job)
    assert "cannot reach" in desk.get(Status()).repair.text
    desk.wait(10.0)
    assert desk.take_jobs(Copy)


def test_rebalance_avoids_a_blocked_pair_and_completes() -> None:
    desk = Desk("web-1", "web-3")
    body = bytes(100_000)
    for number in range(1, 41):
        desk.put(number, f"/{number}", body, on=("web-1", "web-3"))
    desk.join("web-2")
    cut(desk, "web-1", "web-2")
    desk.ask(Rebalance())
    routes = set()
    for _ in range(1_500):
        desk.wait(0.1)
        routes |= {route(desk, job) for job in desk.jobs if isinstance(job.message, Copy)}
        desk.carry_out()
        if not desk.get(Status()).rebalance.running:
            break
    assert frozenset({"web-2", "web-3"}) in routes and ONE_TWO not in routes
    told = desk.get(Status())
    assert not told.rebalance.running and told.page_copies == [0, 0, 40, 0]
    together = [key for key in desk.balancer.catalog.groups if desk.balancer.partitions.any_blocked(key[1])]
    assert not together, "what was too many went from where it leaves two that can talk"
