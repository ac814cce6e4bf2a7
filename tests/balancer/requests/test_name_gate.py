"""Page names with control characters are refused while a node runs that would reject them."""

import pytest

from dws.errors import ErrorReason, Refused, from_code
from dws.protocol.messages import FOLLOWING, Action, BalancerStatus, Reserved, Step
from dws.tenancy.records import ENABLED
from tests.balancer.desk import page
from tests.balancer.history.bucket_desk import BucketDesk

ICON = "/b/Icon\r"


@pytest.mark.parametrize("old_node", ["web-2", "standby"])
def test_old_node_prevents_writing_such_a_name_but_not_removing_it(old_node: str) -> None:
    bucket = BucketDesk(versioning=ENABLED)
    desk = bucket.desk
    bucket.put(ICON)
    if old_node == "standby":
        desk.balancer.standing = lambda: (
            [BalancerStatus(old_node, "", FOLLOWING, dws_version="0.6.0")],
            None,
        )
    else:
        desk.hello(desk.figures[old_node], dws_version="0.6.0")
    refusals = [
        desk.reserve(97, page("/b/plain", b""), page(ICON, b"new")),
        bucket.revise(Step(Action.REMOVE, "/b/absent\t")),
    ]
    for refusal in refusals:
        assert refusal.reason == ErrorReason.OLD_NODE
        assert refusal.text.endswith(f"needs dws 0.7.0 or later on every node; first upgrade {old_node}")
    assert isinstance(desk.reserve(98, page("/b/plain", b"")), Reserved)
    assert bucket.code_of(Step(Action.REMOVE, ICON)) == "visible"


def test_refusal_by_an_old_balancer_asks_for_an_upgrade() -> None:
    error = from_code("bad-name", f"page name {ICON!r}: contains a control character")
    assert isinstance(error, Refused) and "needs dws 0.7.0" in str(error)
