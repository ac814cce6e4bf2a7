"""The balancer as a whole, from outside: a place to start from.

transcripts/ beside this file tells more of its stories, event by event; each part has a test file of its own.
"""

import pytest

from dws.balancer.balancer import TICK_S
from dws.balancer.core.events import Answered, Tick
from dws.protocol.effects import Purpose
from dws.protocol.messages import ANY, Copy, Locate, Pong, Reserved, Status
from tests.balancer.desk import Desk, page, record


def holders(desk: Desk, name: str) -> set[str]:
    """Whom a reader of this page is told of."""
    [found] = desk.get(Locate([name])).pages
    return {desk.figure(number).name for number in found[4]} if found else set()


def test_a_page_is_visible_when_two_servers_have_it_and_the_decision_is_on_disk(desk: Desk) -> None:
    reserved = desk.reserve(1, page("/a"))
    assert isinstance(reserved, Reserved) and reserved.primary is not None
    desk.store_on(desk.figures[reserved.primary.name], record("/a", reserved.version))
    [job] = desk.take_jobs(Copy)
    assert not holders(desk, "/a"), "one copy is not enough"
    desk.store_on(desk.figure(job.server), record("/a", reserved.version))
    assert not holders(desk, "/a"), "it is decided, and not durable yet"
    desk.fsync()
    assert holders(desk, "/a") == {reserved.primary.name, desk.figure(job.server).name}


def test_a_dead_servers_pages_are_read_from_the_others_and_copied_again(desk: Desk) -> None:
    version = desk.put(1, "/a", on=("web-1", "web-2"))
    desk.take_jobs()
    desk.die(desk.figures["web-1"])
    assert holders(desk, "/a") == {"web-2"}
    [job] = desk.take_jobs(Copy)
    assert (desk.figure(job.server).name, job.message.source.name) == ("web-3", "web-2")
    desk.store_on(desk.figures["web-3"], record("/a", version))
    assert holders(desk, "/a") == {"web-2", "web-3"}


def test_removed_page_disappears_once_the_decision_is_durable(desk: Desk) -> None:
    desk.put(1, "/a", on=("web-1", "web-2"))
    desk.remove(2, "/a", condition=ANY)
    assert holders(desk, "/a")
    desk.fsync()
    assert not holders(desk, "/a")


def test_balancer_schedules_a_wakeup_for_the_next_tick(desk: Desk) -> None:
    desk.happen(Tick())
    assert desk.balancer.wake_at() == desk.now + TICK_S


def test_response_with_an_unknown_purpose_raises_assertion_error(desk: Desk) -> None:
    class Curiosity(Purpose, frozen=True):
        server: int

    with pytest.raises(AssertionError, match="Curiosity"):
        desk.happen(Answered(Curiosity(desk.figures["web-1"].no), Pong("web-1", 0, 1)))
    assert len(desk.get(Status()).servers) == 3
