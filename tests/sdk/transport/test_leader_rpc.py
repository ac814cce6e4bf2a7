"""An HTTP process's questions go to the balancer that leads, and wait while there is none."""

import asyncio
from contextlib import closing
from typing import Any

import pytest

from dws.errors import TryAgain, Unreachable
from dws.protocol.messages import Ping
from dws.sdk.transport.leader_rpc import LeaderCalls
from tests.support.balancers import EPOCH, AnyBalancer

WITHIN_S = 60.0


def ask(*endpoints: str, within_s: float = WITHIN_S, times: int = 1) -> Any:
    async def main() -> Any:
        balancer = ",".join(endpoints)
        with closing(LeaderCalls(asyncio.get_running_loop(), balancer)) as calls:
            return await asyncio.gather(*(calls.ask(balancer, Ping(), within_s) for _ in range(times)))

    return [pong.epoch for pong in asyncio.run(main())]


def test_requests_follow_a_standby_redirect_to_the_leader() -> None:
    with AnyBalancer(leads_after=0) as leader, AnyBalancer(leader.endpoint) as standby:
        assert ask(standby.endpoint, times=3) == [EPOCH] * 3


@pytest.mark.parametrize("first", [None, ""])
def test_request_tries_each_listed_balancer_to_find_the_leader(first: str | None) -> None:
    with AnyBalancer(first) as other, AnyBalancer(leads_after=0) as leader:
        assert ask(other.endpoint, leader.endpoint) == [EPOCH]


def test_all_pending_requests_fail_over_to_the_next_leader() -> None:
    with AnyBalancer(None) as dead, AnyBalancer(dead.endpoint, leads_after=3) as standby:
        assert ask(dead.endpoint, standby.endpoint, times=5) == [EPOCH] * 5


def test_requests_to_an_unreachable_leader_use_a_relay() -> None:
    with AnyBalancer(None) as cut_off, AnyBalancer(cut_off.endpoint, relays=True) as standby:
        assert ask(cut_off.endpoint, standby.endpoint, times=5) == [EPOCH] * 5


def test_request_that_waits_at_a_relay_is_resent_to_the_next_leader() -> None:
    async def main(relay: AnyBalancer, leader: AnyBalancer) -> Any:
        with closing(LeaderCalls(asyncio.get_running_loop(), leader.endpoint)) as calls:
            calls.directory.epoch = EPOCH - 1
            calls.balancers.relay = relay.endpoint
            waiting = calls.ask(leader.endpoint, Ping(), WITHIN_S)
            # The client returns to the direct route, and a lookup there reveals the new election term.
            calls.balancers.relay = ""
            calls.directory.epoch = EPOCH
            return await waiting

    with AnyBalancer(None) as relay, AnyBalancer(leads_after=0) as leader:
        assert asyncio.run(main(relay, leader)).epoch == EPOCH


def test_request_times_out_with_a_reason_if_there_is_no_leader() -> None:
    with AnyBalancer("") as one, AnyBalancer("") as other, pytest.raises(TryAgain, match="stands by"):
        ask(one.endpoint, other.endpoint, within_s=0.5)
    with AnyBalancer(None) as dead, pytest.raises(Unreachable, match="no answer"):
        ask(dead.endpoint, within_s=0.2)
    said = pytest.raises(
        Unreachable, match="no leading balancer, or it is not responding: this balancer stands by"
    )
    with AnyBalancer(None) as dead, AnyBalancer("") as other, said:
        ask(dead.endpoint, other.endpoint, within_s=2.0)
