"""Pairs of servers that cannot talk: how they are found, what they are not used for, when they are again.

On a whole balancer (desk.py), whose servers say whether they reach each other.
"""

from typing import Any

import pytest

from dws.balancer.members import partitions
from dws.protocol.messages import Copy, CopyFailed, Drop, Error, Reach, Reached, Rebalance, Status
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


def test_where_all_can_talk_no_pair_rests(desk: Desk) -> None:
    desk.wait(60.0)
    assert not resting(desk) and not desk.balancer.partitions._states


def test_a_copy_that_met_silence_goes_elsewhere_at_once_and_the_next_put_too(desk: Desk) -> None:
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


def test_a_report_of_an_earlier_release_says_nothing_of_the_pair(desk: Desk) -> None:
    version, job = ordered(desk)
    fail(desk, job, version, silent=False)
    assert not resting(desk)


def test_one_lost_connection_is_no_cut_pair_for_minutes(desk: Desk) -> None:
    version, job = ordered(desk)
    fail(desk, job, version)
    assert resting(desk)
    desk.wait(partitions._BLOCK_S + 1.5)
    assert not resting(desk)


def test_a_pair_is_found_before_a_put_meets_it_and_one_miss_does_not_tell(desk: Desk) -> None:
    desk.cut.add(ONE_TWO)
    while not desk.balancer.partitions._states:
        desk.wait(0.1)
    desk.cut.clear()
    desk.wait(5.0)
    assert not resting(desk)
    desk.cut.add(ONE_TWO)
    desk.wait(15.0)
    assert resting(desk) == [("web-1", "web-2")]


def test_a_server_that_hangs_is_no_matter_of_pairs(desk: Desk) -> None:
    version, job = ordered(desk)
    desk.silent.add(job.message.source.name)
    desk.wait(1.0)
    fail(desk, job, version)
    desk.wait(10.0)
    assert not resting(desk)


def test_a_server_that_does_not_know_the_question_is_asked_once_in_its_life(desk: Desk) -> None:
    """Of an earlier release; it is tried by use, after longer rests each time."""
    answer_of = desk.answer_of
    asked = []

    def answer(figure: Figure, question: Any) -> Any:
        if isinstance(question, Reach):
            asked.append(figure.name)
            return Error("bad-request", "no request that a web server takes")
        return answer_of(figure, question)

    desk.answer_of = answer  # type: ignore[method-assign]
    desk.wait(20.0)
    assert sorted(asked) == ["web-1", "web-2", "web-3", "web-4"]
    version, job = ordered(desk)
    fail(desk, job, version)
    desk.wait(partitions._BLOCK_S - 0.2)
    assert resting(desk)
    desk.wait(0.5)
    assert not resting(desk)


# -- when they are used again ---------------------------------------------------------------------


def test_an_opened_firewall_is_noticed_soon_however_long_it_was_closed(desk: Desk) -> None:
    cut(desk, "web-1", "web-2")
    desk.wait(3 * partitions._BLOCK_MAX_S)
    assert resting(desk)
    desk.cut.clear()
    desk.wait(NEXT_LOOK_S)
    assert not resting(desk)


def test_a_pair_whose_copies_fail_though_it_answers_rests_longer_each_time(desk: Desk) -> None:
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


def test_a_pair_is_found_again_when_the_other_one_of_the_two_gets_no_answer(desk: Desk) -> None:
    """As where a firewall lets connections begin from one side alone."""
    deaf = ""
    answer_of = desk.answer_of

    def answer(figure: Figure, question: Any) -> Any:
        if isinstance(question, Reach) and figure.name == deaf and {deaf, question.server.name} == ONE_TWO:
            return Reached(False)
        return answer_of(figure, question)

    desk.answer_of = answer  # type: ignore[method-assign]
    for deaf in ("web-1", "web-2", "web-1"):
        desk.wait(30.0)
        assert [pair.server for pair in desk.get(Status()).pairs] == [deaf]
        deaf = ""
        desk.wait(NEXT_LOOK_S)
        assert not resting(desk)


def test_a_server_that_comes_back_begins_anew(desk: Desk) -> None:
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-2"])
    assert not resting(desk)


# -- what they are not used for -----------------------------------------------------------------------


def test_an_order_across_a_pair_that_was_found_out_meanwhile_is_given_to_another(desk: Desk) -> None:
    _, job = ordered(desk)
    desk.cut.add(route(desk, job))
    desk.wait(15.0)
    routes = [route(desk, each) for each in desk.take_jobs(Copy)]
    assert [each for each in routes if each != route(desk, job)]


def test_where_halves_cannot_talk_pages_are_placed_within_one(desk: Desk) -> None:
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


def test_two_servers_alone_are_tried_all_the_same_and_the_put_is_told_why() -> None:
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


def test_repair_copies_from_and_to_servers_that_can_talk(desk: Desk) -> None:
    for number in range(1, 9):
        desk.put(number, f"/{number}", on=("web-1", "web-4"))
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-4"])
    jobs = desk.take_jobs(Copy)
    assert jobs and {route(desk, job) for job in jobs} == {frozenset({"web-1", "web-3"})}


def test_a_repair_that_met_silence_is_done_by_others_at_once(desk: Desk) -> None:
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


def test_repair_tries_where_there_is_nobody_else_and_says_why_it_waits() -> None:
    desk = Desk("web-1", "web-2", "web-3")
    desk.put(1, "/a", on=("web-1", "web-3"))
    cut(desk, "web-1", "web-2")
    desk.die(desk.figures["web-3"])
    (job,) = desk.take_jobs(Copy)
    fail(desk, job)
    assert "cannot reach" in desk.get(Status()).repair.text
    desk.wait(10.0)
    assert desk.take_jobs(Copy)


def test_a_rebalance_goes_round_the_pair_and_ends() -> None:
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
        for job in desk.take_jobs():
            figure = desk.figure(job.server)
            if isinstance(job.message, Drop):
                held = tuple((each.name, each.version) for each in job.message.records)
                desk.store_on(figure, drop=held)
            else:
                routes.add(route(desk, job))
                desk.store_on(figure, *job.message.records)
        if not desk.get(Status()).rebalance.running:
            break
    assert frozenset({"web-2", "web-3"}) in routes and ONE_TWO not in routes
    told = desk.get(Status())
    assert not told.rebalance.running and told.page_copies == [0, 0, 40, 0]
    together = [key for key in desk.balancer.catalog.groups if desk.balancer.partitions.any_blocked(key[1])]
    assert not together, "what was too many went from where it leaves two that can talk"
