"""What becomes of a request, by what the balancer is at that moment."""

from typing import Any

import pytest

from dws.balancer.ha.standby import Standby
from dws.balancer.request_router import Forward, RequestRouter, SendReply
from dws.catalog.catalog import Catalog
from dws.protocol.messages import (
    AppHello,
    Apps,
    Drain,
    Error,
    Hello,
    Hold,
    Locate,
    Relay,
    Relayed,
    Status,
    decode_reply,
    encode,
)
from patterns.request_reply import HEADER_BYTES, Replier, Requester
from tests.balancer.desk import HASTY, Desk, Figure
from tests.balancer.ha.test_standby import HEAD

LOCATE = Locate(["/a"])
RELAY = Relay(encode(LOCATE), 1.0)
HELLO = Figure("web-1", b"a" * 16, 5).hello()
APP = AppHello(b"p" * 16, "shop:app", "shop", "/shop/", "tcp://app:6000", 8, 1.0)
FRAME = Requester[None](1).request(b"", None, 1.0)[1]


def front_of(machine: Any, leader: str | None = None) -> RequestRouter:
    """leader: the one that its log names, if that is not this balancer."""
    front = RequestRouter(machine, [Replier(), Replier()], 1, 0.0)
    front.log_refusal = lambda: None if leader is None else Error("try-again", "", leader=leader)
    return front


def standing_by() -> RequestRouter:
    return front_of(Standby(HEAD, Catalog(), HASTY, 0.0), "tcp://other:5600")


def fate(front: RequestRouter, message: Any) -> str:
    """The kind of the event or effect; of a reply, its message's kind or its error's code."""
    step: Any
    if isinstance(message, Hello | AppHello | Relayed):
        step = front.server_asked(b"peer", FRAME, encode(message), 5.0)
    else:
        step = front.client_asked(b"peer", FRAME, encode(message), "", 5.0)
    said = step.message if isinstance(step, SendReply) else step
    return "silence" if said is None else getattr(said, "code", type(said).__name__)


@pytest.mark.parametrize(
    ("message", "leads", "out_of_touch", "stands_by"),
    [
        (LOCATE, "Located", "try-again", "try-again"),
        (Status(), "ClientAsked", "ClientAsked", "try-again"),
        (Apps(), "AppsAre", "try-again", "try-again"),
        (RELAY, "Located", "try-again", "Forward"),
        (Relayed(encode(RELAY), ""), "bad-request", "try-again", "try-again"),
        (HELLO, "ServerAsked", "silence", "ServerAsked"),
        (APP, "AppWelcome", "AppWelcome", "silence"),
    ],
)
def test_request_routing_depends_on_the_leadership_state(
    message: Any, leads: str, out_of_touch: str, stands_by: str
) -> None:
    fronts = front_of(Desk().balancer), front_of(Desk().balancer, ""), standing_by()
    assert [fate(front, message) for front in fronts] == [leads, out_of_touch, stands_by]


def test_request_forbidden_by_its_key_is_refused_and_not_relayed() -> None:
    for front in front_of(Desk().balancer), standing_by():
        front.key_refusal = lambda user, message: Error("not-allowed", "")
        assert {fate(front, each) for each in (LOCATE, RELAY, Relayed(encode(LOCATE), ""))} == {"not-allowed"}


def test_follower_relays_the_leaders_reply_to_the_client() -> None:
    near, leader = standing_by(), front_of(Desk().balancer)
    passed = near.client_asked(b"client", FRAME, encode(Relay(encode(Apps()), 1.0)), "", 5.0)
    assert isinstance(passed, Forward)
    answer = leader.server_asked(b"near", FRAME, passed.body, 5.0)
    assert isinstance(answer, SendReply)
    reply = near.relayed(passed, answer.frame[HEADER_BYTES:])
    assert (reply.peer, decode_reply(reply.frame[HEADER_BYTES:])) == (b"client", answer.message)


def test_new_leader_drains_an_app_unless_a_web_server_has_its_name() -> None:
    front, desk = standing_by(), Desk()
    fate(front, APP)
    front.take(desk.balancer)
    front.log_refusal = None
    assert fate(front, Drain("shop")) == "Maintained"
    desk.join("shop")
    assert fate(front, Drain("shop")) == "ClientAsked"


def test_after_a_restart_lookups_wait_until_the_old_leases_are_over() -> None:
    first = Desk()
    assert front_of(first.balancer).client_asked(b"peer", FRAME, encode(LOCATE), "", 0.1)
    front = front_of(Desk(store=first.store).balancer)
    assert front.client_asked(b"peer", FRAME, encode(Status()), "", 0.1)
    assert front.client_asked(b"peer", FRAME, encode(LOCATE), "", 0.1) is None
    assert [len(front.poll(now)) for now in (0.9, 1.0, 1.1)] == [0, 1, 0]


def test_a_lease_that_another_balancer_passed_on_is_shortened_too() -> None:
    front = front_of(Desk().balancer)
    front.grant = lambda lease_s: 0.25
    relayed = Relayed(encode(Hold(b"h" * 16, 1, None, 1.0)), "")
    event: Any = front.server_asked(b"peer", FRAME, encode(relayed), 5.0)
    assert event.message.lease_s == 0.25
