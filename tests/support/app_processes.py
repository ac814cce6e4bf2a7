"""A process of an app, as the balancer tells of it."""

from typing import Any

from msgspec.structs import replace

from dws.protocol.messages import AppStatus
from dws.protocol.response_times import BUCKETS


def app(state: str = "alive", **fields: Any) -> AppStatus:
    """It has answered 100 requests, all within the same time."""
    response = [0] * BUCKETS
    response[3] = 100
    whole = AppStatus(
        "shop-1", "shop:app", "/shop/", "tcp://127.0.0.1:6001", state, False, 16, 0, 100, 0, 5000, 0.2,
        response, 0.25, 0.1,
    )  # fmt: skip
    return replace(whole, **fields)
