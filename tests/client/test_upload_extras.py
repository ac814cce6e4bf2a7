"""A put never loses its extra to a node of an earlier release without a word."""

import pytest
from msgspec.structs import replace

from dws.errors import Refused
from dws.protocol.extras import pack_extra
from dws.protocol.messages import Ping, Pong, Reserve
from tests.client.upload_by_hand import PRIMARY, item, put, reserved


@pytest.mark.parametrize(
    ("is_late", "balancer", "primary", "named"),
    [
        (False, 0, 2, "the balancer"),
        (True, 0, 2, "the balancer"),
        (True, 2, 1, "web server web-1"),
        (False, 2, 1, ""),
        (True, 2, 2, ""),
    ],
)
def test_put_with_extra_fails_and_names_a_node_that_is_too_old(
    is_late: bool, balancer: int, primary: int, named: str
) -> None:
    extra = b"" if is_late else pack_extra({"a": "1"})
    hand = put(replace(item("/a", known=not is_late), packed_extra=extra, has_late_extra=is_late))
    if "Ping" in hand.kinds():
        hand.answer(Ping, Pong("balancer", 0, 3))
    hand.answer(Reserve, replace(reserved(replace(PRIMARY, level=primary)), level=balancer))
    assert ("Commit" in hand.kinds()) == (not named)
    if named:
        assert hand.error is Refused and hand.kinds() == ["Abort"]
        assert str(hand.operation.error).startswith(f"{named} runs an older dws version")
