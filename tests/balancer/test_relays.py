"""Requests that a balancer passes on to the one that leads: each client gets one answer, within bounds."""

import pytest

from dws.balancer.request_router import RELAYED_BYTES, RELAYED_S, PendingRelay, Relays
from dws.errors import TryAgain
from dws.protocol import messages
from dws.protocol.messages import Error, Ping, Pong, Relay, RelayReply, encode

LEADER = "tcp://leader:5600"
PONG = encode(Pong("balancer", 0, 3))


def begun(relays: Relays, request: bytes = encode(Ping()), within_s: float = 1.0) -> PendingRelay:
    passed = relays.begin(Relay(request, within_s), LEADER)
    assert isinstance(passed, PendingRelay)
    return passed


def test_leader_response_is_relayed_unchanged() -> None:
    relays = Relays()
    passed = begun(relays)
    assert passed.within_s == 1.0
    assert relays.end(passed, encode(RelayReply(PONG))) == PONG


@pytest.mark.parametrize("answer", [None, b"", PONG, encode(Error("bad-request", "of the release before"))])
def test_relay_without_a_valid_response_returns_try_again_and_no_leader(answer: bytes | None) -> None:
    relays = Relays()
    error = messages.decode_reply(relays.end(begun(relays), answer))
    assert isinstance(error, Error)
    assert (error.code, error.leader) == (TryAgain.code, "")
    assert LEADER in error.text


def test_pending_relays_are_bounded_in_bytes_and_time() -> None:
    relays = Relays()
    large = Relay(bytes(RELAYED_BYTES // 4), 1_000.0)
    *first, last = (relays.begin(large, LEADER) for _ in range(4))
    assert [passed.within_s for passed in first if isinstance(passed, PendingRelay)] == [RELAYED_S] * 3
    assert isinstance(last, Error)
    assert (last.code, last.leader) == (TryAgain.code, None), "who leads is as it was"
    assert isinstance(first[0], PendingRelay)
    relays.end(first[0], None)
    begun(relays, large.request)
