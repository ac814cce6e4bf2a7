"""The balancer's registry of gateways and consoles."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.balancer.front_ends import DEAD_S, JOINING_S, STOPPED_LISTED_S, FrontEndRegistry
from dws.protocol.limits import FRONT_ENDS_MAX
from dws.protocol.messages import FrontEndBeat


def beat(url: str = "a", **fields: Any) -> FrontEndBeat:
    return replace(FrontEndBeat("gateway", "gateway", "host-1", url, {"gateway": url}, "0.8.0"), **fields)


def registry_of(*beats: tuple[float, FrontEndBeat]) -> FrontEndRegistry:
    registry = FrontEndRegistry()
    for now, each in beats:
        registry.beat(each, now)
        registry.status(now)
    return registry


def states(registry: FrontEndRegistry, now: float) -> str:
    return ", ".join(f"{each.url} {each.health}" for each in registry.status(now))


STOP = beat(is_stopping=True)
TWINS = [(0, beat()), (0, beat("b")), (1, beat()), (1, beat("b"))]
#: The heartbeats with their times → the states at the time 10.
CASES = {
    "running": ([(9, beat())], "a alive"),
    "failing its health check": ([(9, beat(trouble="no leader"))], "a unhealthy"),
    "killed": ([(0, beat(trouble="no leader"))], "a dead"),
    "returned": ([(0, beat()), (9, beat())], "a alive"),
    "stopped": ([(0, beat()), (1, STOP)], "a stopped"),
    "restarted at once on another port": ([(0, beat()), (1, beat("b")), (9, beat("b"))], "b alive"),
    "restarted twice": ([(0, beat()), (1, beat("b")), (2, beat("c")), (9, beat("c"))], "c alive"),
    "stopped and started on another port": ([(8, STOP), (9, beat("b"))], "b alive"),
    "default name on another host": ([(0, beat()), (9, beat(host="host-2"))], "a dead, a alive"),
    "chosen name on another host": ([(0, beat(name="x")), (9, beat(name="x", host="host-2"))], "a alive"),
    "same name in another role": ([(0, beat()), (9, beat("b", role="s3"))], "a dead, b alive"),
    "one twin killed": ([*TWINS, (9, beat())], "a alive, b dead"),
    "the other twin restarted": ([*TWINS, (8, STOP), (9, beat())], "a alive, b dead"),
    "one successor for two twins": ([*TWINS, (9, beat("c"))], "b dead, c alive"),
}


@pytest.mark.parametrize(("beats", "expected"), CASES.values(), ids=CASES)
def test_heartbeats_determine_the_states(beats: list[tuple[float, FrontEndBeat]], expected: str) -> None:
    assert states(registry_of(*beats), 10) == expected


def test_only_a_stopped_front_end_leaves_the_list_by_itself() -> None:
    assert states(registry_of(*TWINS, (2, STOP)), 2 + STOPPED_LISTED_S) == "b dead"


def test_forget_removes_only_front_ends_that_are_down() -> None:
    registry = registry_of(*TWINS, (1, beat("c")), (9, beat()))
    assert registry.forget("nobody", 10).code == "not-found"
    assert registry.forget("a", 10).code == "refused"
    assert registry.forget("b/", 10).state == "forgotten"
    assert states(registry, 10) == "a alive, c dead"
    registry.forget("gateway", 10)
    assert states(registry, 10) == "a alive"


def test_restarted_balancer_waits_only_for_front_ends_that_were_alive() -> None:
    registry = FrontEndRegistry()
    registry.adopt(registry_of(*TWINS, (9, beat())).status(10), 0)
    assert states(registry, DEAD_S) == "a joining, b dead"
    assert states(registry, JOINING_S) == "a dead, b dead"


def test_standby_learns_of_dead_and_of_forgotten_front_ends_from_the_leader() -> None:
    leader, standby = registry_of(*TWINS, (9, beat())), registry_of((9, beat()))
    standby.adopt(leader.status(10), 10)
    assert states(standby, 10) == "a alive, b dead"
    leader.forget("b", 10)
    standby.adopt(leader.status(10), 10)
    assert states(standby, 10) == "a alive"


def test_full_registry_makes_room_only_by_dropping_a_front_end_that_is_down() -> None:
    registry = FrontEndRegistry()
    for number in range(FRONT_ENDS_MAX):
        registry.beat(beat(name=str(number)), 0)
    registry.beat(beat("late"), 1)
    assert "late" not in states(registry, 1)
    registry.beat(beat("late"), 10)
    assert "late alive" in states(registry, 10)
    assert len(registry.status(10)) == FRONT_ENDS_MAX
