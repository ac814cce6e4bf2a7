"""A client finds the balancer that leads, of several, over real sockets."""

import asyncio
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import dws
from dws import errors
from dws.protocol.messages import Ping
from dws.sdk.transport.leader_rpc import LeaderCalls
from tests.support.balancers import EPOCH, AnyBalancer
from tests.support.waiting import until

WITHIN_S = 60.0


@pytest.fixture
def leader() -> Iterator[AnyBalancer]:
    with AnyBalancer(leads_after=0) as balancer:
        yield balancer


def ping(*endpoints: str, timeout_s: float = WITHIN_S) -> int:
    with dws.connect(", ".join(endpoints), timeout_s=timeout_s) as client:
        return client.ping()


def test_client_follows_a_standby_redirect_to_an_unlisted_leader(leader: AnyBalancer) -> None:
    with AnyBalancer(leader.endpoint) as standby:
        assert ping(standby.endpoint) == EPOCH
        assert standby.asked == 1


@pytest.mark.parametrize("others", [[None], [""], [None, ""], ["", None, None]], ids=repr)
def test_client_tries_each_listed_balancer_to_find_the_leader(
    leader: AnyBalancer, others: list[str | None]
) -> None:
    with ExitStack() as stack:
        first = [stack.enter_context(AnyBalancer(other)).endpoint for other in others]
        assert ping(*first, leader.endpoint) == EPOCH


def test_pending_call_fails_over_to_the_next_leader() -> None:
    with AnyBalancer(None) as dead, AnyBalancer(dead.endpoint, leads_after=3) as standby:
        assert ping(dead.endpoint, standby.endpoint) == EPOCH


def test_client_uses_a_relay_while_the_leader_is_unreachable() -> None:
    with (
        AnyBalancer(None) as cut_off,
        AnyBalancer(cut_off.endpoint, relays=True) as standby,
        dws.connect(standby.endpoint, timeout_s=WITHIN_S) as client,
    ):
        assert client.ping() == client.ping() == EPOCH
        assert (client.leader, client.relay) == (cut_off.endpoint, standby.endpoint)
        # The firewall is mended.
        cut_off.leads_after = 0
        until(lambda: client.ping() and not client.relay, "it is asked itself")


def test_error_distinguishes_no_leader_from_no_response() -> None:
    with AnyBalancer(None) as dead, AnyBalancer(dead.endpoint) as standby:
        with pytest.raises(errors.Unreachable, match=f"no leading balancer at {dead.endpoint}"):
            ping(dead.endpoint, standby.endpoint, timeout_s=1.0)
        with pytest.raises(errors.Unreachable, match=f"no answer from {dead.endpoint}, tcp://127.0.0.1:9"):
            ping(dead.endpoint, "tcp://127.0.0.1:9", timeout_s=0.5)


def test_no_leader_error_includes_the_message_of_the_standby() -> None:
    said = pytest.raises(errors.Unreachable, match="; a standby balancer reports: this balancer stands by")
    with AnyBalancer(None) as dead, AnyBalancer("") as standby, said:
        ping(dead.endpoint, standby.endpoint, timeout_s=1.0)


def test_all_addresses_of_a_name_are_tried(monkeypatch: pytest.MonkeyPatch, leader: AnyBalancer) -> None:
    def getaddrinfo(host: str, *_: Any) -> list[Any]:
        assert host == "balancers.test"
        return [(2, 1, 6, "", (address, 0)) for address in ("127.0.0.9", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert ping(leader.endpoint.replace("127.0.0.1", "balancers.test")) == EPOCH


def test_connect_reports_every_invalid_endpoint() -> None:
    with pytest.raises(errors.ConfigError, match=r"'b:1' is not an endpoint.*'c' is not"):
        dws.connect("tcp://a:1,b:1,c")


def test_waiting_call_follows_a_changed_file(leader: AnyBalancer, tmp_path: Path) -> None:
    file = tmp_path / "balancers"
    with AnyBalancer(None) as dead, ThreadPoolExecutor() as pool:
        file.write_text(f"# the first host\n{dead.endpoint}\n")
        call = pool.submit(ping, f"file://{file}")
        until(lambda: dead.asked, "the call waits")
        file.write_text(leader.endpoint)
        assert call.result() == EPOCH


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (None, "No such file"),
        ("# only a comment\r\n".encode("utf-8-sig"), "is empty"),
        (b"\n\xff", "line 2 is invalid"),
        ("tcp://a:5600".encode("utf-16-le"), "not UTF-8"),
        (bytes(5000), "at most"),
    ],
    ids=["missing", "empty", "invalid", "utf-16", "large"],
)
def test_unusable_file_of_balancers_is_refused(tmp_path: Path, content: bytes | None, said: str) -> None:
    if content is not None:
        (tmp_path / "balancers").write_bytes(content)
    with pytest.raises(errors.ConfigError, match=said):
        dws.connect(f"file://{tmp_path}/balancers")


def test_gateway_resends_a_request_that_a_restart_has_lost(leader: AnyBalancer) -> None:
    async def ask_across_a_restart() -> None:
        with closing(LeaderCalls(asyncio.get_running_loop(), leader.endpoint)) as calls:
            leader.leader, leader.leads_after = None, 1
            reply = calls.ask(leader.endpoint, Ping(), WITHIN_S)
            await asyncio.to_thread(until, lambda: leader.asked, "the request is lost")
            leader.incarnation += 1
            assert (await reply).epoch == EPOCH

    leader.incarnation = 1
    asyncio.run(ask_across_a_restart())
