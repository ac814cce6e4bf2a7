"""Copies too many: dropped only after those that stay were verified, and counted for nothing meanwhile."""

from typing import Any

import pytest

from dws.balancer.core.events import Answered, Ask, Unanswered
from dws.balancer.replication.over_replicated import TRANSITIONS
from dws.catalog.consistency import check_catalog
from dws.protocol.limits import VERIFY_MAX_BYTES
from dws.protocol.messages import Change, Copy, Drain, Dropped, Status, Stored, Verified, Verify
from tests.balancer.desk import HASTY, Desk, Figure, record

QUIET = HASTY.garbage_s + 2.0


def three_copies(desk: Desk, name: str = "/a", number: int = 1) -> int:
    """A page that wants two copies and lies on three servers."""
    version = desk.put(number, name, on=("web-1", "web-2"))
    desk.store_on(desk.figures["web-3"], record(name, version))
    return version


def pending_drop(desk: Desk) -> tuple[int, Figure]:
    """Return the version of /a, and the server that was told to drop its excess copy."""
    version = three_copies(desk)
    desk.wait(QUIET)
    (name,) = desk.take_drops()
    return version, desk.figures[name]


def holders(desk: Desk, name: str = "/a") -> list[int]:
    """Who counts as one, live or not."""
    return list(desk.balancer.catalog.pages[name].holders)


class Watch:
    """Takes the questions to verify off a desk as time passes, unanswered."""

    def __init__(self, desk: Desk) -> None:
        self.desk = desk
        self.asks: list[Ask] = []
        answer_asks = desk.answer_asks

        def but_verify() -> None:
            self.asks += [ask for ask in desk.asks if isinstance(ask.message, Verify)]
            desk.asks = [ask for ask in desk.asks if not isinstance(ask.message, Verify)]
            answer_asks()

        desk.answer_asks = but_verify  # type: ignore[method-assign]

    def answer(self, ask: Ask, answer: Any = None) -> None:
        self.asks.remove(ask)
        figure = self.desk.figure(ask.server)
        self.desk.happen(Answered(ask.tag, answer or self.desk.answer_of(figure, ask.message)))


def test_excess_copy_is_dropped_after_the_other_copies_are_verified(desk: Desk) -> None:
    version = three_copies(desk)
    watch = Watch(desk)
    desk.wait(HASTY.garbage_s - 0.5)
    assert not watch.asks, "no hurry"
    desk.wait(2.0)
    first, second = watch.asks
    assert first.message.records == second.message.records == [("/a", version)]
    watch.answer(first)
    assert not desk.take_drops() and len(desk.located("/a")) == 3
    watch.answer(second)
    (gone,) = desk.take_drops()
    assert gone not in (desk.figure(first.server).name, desk.figure(second.server).name)
    assert sorted(desk.located("/a")) == sorted((first.server, second.server)), (
        "it is named to nobody from now on"
    )
    desk.store_on(desk.figures[gone], drop=(("/a", version),))
    desk.wait(3.0)
    assert not desk.take_drops() and not desk.balancer.dispatcher.pending_jobs()
    told = desk.get(Status())
    assert (told.repair.surplus, told.repair.surplus_dropped, told.page_copies) == (0, 1, [0, 0, 1, 0])


@pytest.mark.parametrize("what", ["damaged", "not held", "no answer", "another answer", "a smaller index"])
def test_excess_copy_is_kept_if_verification_fails(desk: Desk, what: str) -> None:
    three_copies(desk)
    watch = Watch(desk)
    desk.wait(QUIET)
    first, second = watch.asks
    watch.answer(first)
    answers = {
        "damaged": Verified([], [0]), "not held": Verified([], []), "another answer": "?",
        "a smaller index": Verified([7], []),
    }  # fmt: skip
    if what == "no answer":
        desk.happen(Unanswered(second.tag))
    else:
        watch.answer(second, answers[what])
    desk.wait(1.0)
    assert not desk.take_drops() and len(desk.located("/a")) == 3


@pytest.mark.parametrize("what", ["restarts", "dies", "loses it", "superseded", "is drained"])
def test_excess_copy_is_kept_if_page_or_holder_changes_during_verification(desk: Desk, what: str) -> None:
    version = three_copies(desk)
    watch = Watch(desk)
    desk.wait(QUIET)
    first, second = watch.asks
    watch.answer(first)
    stays = desk.figure(first.server)
    match what:
        case "restarts":
            desk.rejoin(stays)
        case "dies":
            desk.die(stays)
        case "loses it":
            desk.store_on(stays, drop=(("/a", version),))
        case "superseded":
            desk.put(2, "/a", b"new", on=("web-1", "web-2"))
        case "is drained":
            desk.commit(Drain(stays.name))
    watch.answer(second)
    assert not any(("/a", version) in records for records in desk.take_drops().values())


def test_copy_with_a_pending_drop_is_not_counted_and_repair_waits_for_the_drop(desk: Desk) -> None:
    version, figure = pending_drop(desk)
    stays = next(each for each in desk.figures.values() if each.no in desk.located("/a"))
    desk.die(stays)
    assert len(desk.located("/a")) == 1, "a copy that is about to go is no copy"
    desk.wait(2.0)
    assert not [job for job in desk.take_jobs(Copy) if job.server == figure.no], (
        "nor is it copied to where a drop may still come"
    )
    desk.store_on(figure, drop=(("/a", version),))
    desk.wait(2.0)
    (job,) = desk.take_jobs(Copy)
    assert job.server == figure.no


def test_server_restart_cancels_a_drop_and_the_copy_counts_again(desk: Desk) -> None:
    _, figure = pending_drop(desk)
    desk.rejoin(figure)
    desk.wait(1.0)
    assert not desk.take_drops(), "it named the life before"
    assert len(desk.located("/a")) == 3
    check_catalog(desk.balancer.catalog)


def test_page_in_a_pending_drop_is_not_recopied_or_counted_on_that_server(desk: Desk) -> None:
    """The order stays open while any of its records is there, and may be carried out at any moment."""
    first = three_copies(desk, "/a", 1)
    second = three_copies(desk, "/b", 2)
    desk.wait(QUIET)
    ((gone, named),) = desk.take_drops().items()
    assert named == [("/a", first), ("/b", second)]
    figure = desk.figures[gone]
    stay = sorted(each.no for each in desk.figures.values() if each is not figure)
    desk.store_on(figure, drop=(("/b", second),))  # found damaged, for one, and set aside
    desk.die(desk.figure(stay[0]))
    desk.wait(2.0)
    assert not desk.take_jobs(Copy), "the drop would take it away again"
    desk.store_on(figure, record("/b", second))
    assert holders(desk, "/b") == stay
    desk.store_on(figure, drop=tuple(figure.held))
    desk.store_on(figure, record("/b", second))
    assert holders(desk, "/b") == sorted([*stay, figure.no]), "no drop names it any more"
    check_catalog(desk.balancer.catalog)


@pytest.mark.parametrize("what", ["was dropped", "is there"])
def test_copy_with_a_cancelled_drop_counts_only_if_the_manifest_lists_it(desk: Desk, what: str) -> None:
    """The life before may have dropped it and ended before it said so."""
    version, figure = pending_drop(desk)
    stay = sorted(each.no for each in desk.figures.values() if each is not figure)
    if what == "was dropped":
        desk.store_on(figure, drop=(("/a", version),), tell=False)
    figure.restart()
    desk.hello(figure)
    desk.silent.add(figure.name)
    for _ in range(8):
        # Neither at its hello nor while its sums and its manifest are on the way.
        assert holders(desk) == stay and not desk.balancer.catalog.inventories[figure.no].holds("/a", version)
        desk.wait(1.0)
    desk.silent.clear()
    desk.wait(1.0)
    assert desk.balancer.members.by_number[figure.no].live
    assert holders(desk) == (stay if what == "was dropped" else sorted([*stay, figure.no]))
    check_catalog(desk.balancer.catalog)


def test_endpoint_change_does_not_revive_a_copy_with_a_pending_drop(desk: Desk) -> None:
    """The drop may be on its way there still: no incarnation ended that it named."""
    _, figure = pending_drop(desk)
    desk.hello(figure, pages_endpoint="tcp://elsewhere:1", jobs_endpoint="tcp://elsewhere:2")
    desk.wait(2.0)
    assert desk.balancer.members.by_number[figure.no].live
    assert figure.no not in desk.located("/a")
    check_catalog(desk.balancer.catalog)


def test_resync_does_not_revive_a_copy_with_a_pending_drop(desk: Desk) -> None:
    version, figure = pending_drop(desk)
    desk.store_on(figure, record("/other", version), tell=False)  # so that its manifest is read
    desk.wait(2.0)
    assert desk.balancer.catalog.inventories[figure.no].holds("/other", version)
    assert figure.no not in desk.located("/a")
    desk.store_on(figure, drop=(("/a", version),))
    check_catalog(desk.balancer.catalog)


def test_copy_recreated_by_a_late_job_is_not_counted_and_is_dropped_again(desk: Desk) -> None:
    """The server did as it was told, and then an older order to copy the page, which was slow."""
    version, figure = pending_drop(desk)
    changes = [Change(figure.number + 1, [], [Dropped("/a", version)]),
               Change(figure.number + 2, [record("/a", version)], [])]  # fmt: skip
    figure.number += 2
    desk.report(Stored(figure.incarnation, changes))
    assert figure.no not in desk.located("/a")
    desk.balancer.check()
    desk.wait(2.0)
    assert figure.name in desk.take_drops(), "what was made anew is dropped as well"
    desk.store_on(figure, drop=(("/a", version),))
    assert not desk.balancer.dispatcher.pending_jobs()
    assert len(desk.located("/a")) == 2


def test_excess_copies_are_kept_while_a_server_keeps_restarting(desk: Desk) -> None:
    three_copies(desk)
    for _ in range(6):
        desk.wait(HASTY.garbage_s / 2)
        desk.rejoin(desk.figures["web-1"])
    assert not desk.take_drops()


def test_repeated_hellos_do_not_delay_dropping_excess_copies(desk: Desk) -> None:
    three_copies(desk)
    for _ in range(4):
        desk.wait(QUIET / 4)
        for figure in desk.figures.values():
            desk.hello(figure)
    assert desk.take_drops()


def test_verification_request_is_bounded_in_bytes(desk: Desk) -> None:
    size = VERIFY_MAX_BYTES // 3
    for number in range(8):
        data = bytes([number]) * size
        version = desk.put(number + 1, f"/{number}", data, on=("web-1", "web-2"))
        desk.store_on(desk.figures["web-3"], record(f"/{number}", version, data))
    watch = Watch(desk)
    desk.wait(QUIET)
    assert {len(ask.message.records) for ask in watch.asks} == {3}
    assert len(watch.asks) == 2, "one check at a time for a server"


def test_transition_table_has_only_verifying_and_dropping_states() -> None:
    assert {state for state, _ in TRANSITIONS} == {"verifying", "dropping"}
    assert set(TRANSITIONS.values()) == {"dropping", None}
