"""What a server's state allows: the table of dws/balancer/members/server.py, in the words of its users."""

from collections.abc import Callable

import pytest

from dws.balancer.members.server import CAPABILITIES, CONDITIONS, Server
from dws.protocol.messages import ALIVE, CONTESTED, DEAD, DRAINING, JOINING, SUSPECT, Hello
from patterns.errors import LocalError


def hello(incarnation: int = 1, endpoint: str = "tcp://web-1:1") -> Hello:
    return Hello(b"1" * 16, "web-1", incarnation, endpoint, endpoint, "", b"", 0, 0, 0, 0, 0, 0, 0)


@pytest.fixture
def server() -> Server:
    server = Server(1, b"1" * 16, "web-1")
    server.join(hello(), 5.0)
    server.sync(True)
    return server


def uses(server: Server) -> set[str]:
    return {use for use in CAPABILITIES if getattr(server, use)}


@pytest.mark.parametrize(
    ("befalls", "state", "good_for"),
    [
        (lambda server: None, ALIVE, "live preferred keeps_uploads accepts_writes counts"),
        (lambda server: server.sync(False), JOINING, ""),
        (lambda server: server.set_liveness(SUSPECT), SUSPECT, "live keeps_uploads counts"),
        (lambda server: server.set_liveness(DEAD), DEAD, ""),
        (lambda server: server.set_health("its disk is slow", 6.0), SUSPECT, "live keeps_uploads counts"),
        (lambda server: server.contest(), CONTESTED, "live preferred counts"),
        (lambda server: server.drain(True), DRAINING, "live preferred keeps_uploads"),
        (lambda server: server.leave(), DEAD, ""),
    ],
    ids=["nothing", "not compared", "silent", "dead", "unhealthy", "contested", "drained", "forgotten"],
)
def test_server_condition_determines_its_state_and_capabilities(
    server: Server, befalls: Callable[[Server], object], state: str, good_for: str
) -> None:
    befalls(server)
    assert (server.state, uses(server)) == (state, set(good_for.split()))


def test_combined_conditions_use_the_top_state_and_shared_capabilities(server: Server) -> None:
    server.drain(True)
    server.set_liveness(SUSPECT)
    assert (server.state, uses(server)) == (SUSPECT, {"live", "keeps_uploads"})
    server.contest()
    assert (server.state, uses(server)) == (CONTESTED, {"live"})


def test_copies_on_a_server_that_is_unhealthy_for_long_do_not_count(server: Server) -> None:
    server.set_health("its disk is slow", 10.0)
    server.expire(15.0, 24.9)
    assert server.counts
    server.expire(15.0, 25.0)
    assert server.live and not server.counts
    server.set_health("", 26.0)
    assert (server.state, uses(server)) == (ALIVE, set(CAPABILITIES))


def test_new_incarnation_clears_fault_conditions_but_must_sync(server: Server) -> None:
    server.contest()
    server.set_health("its disk is slow", 10.0)
    server.join(hello(2), 20.0)
    assert (server.state, uses(server)) == (JOINING, set())
    server.sync(True)
    assert (server.state, uses(server)) == (ALIVE, set(CAPABILITIES))


def test_marking_a_dead_server_synced_raises_with_its_state_history(server: Server) -> None:
    server.set_liveness(SUSPECT)
    server.set_liveness(DEAD)
    with pytest.raises(LocalError, match="web-1 is dead and cannot be marked in sync") as error:
        server.sync(True)
    assert error.value.history == ("joined", "in sync", "detected as suspect", "detected as dead")


def test_conditions_refer_only_to_known_capabilities() -> None:
    assert all(each.capabilities < CAPABILITIES for each in CONDITIONS)
