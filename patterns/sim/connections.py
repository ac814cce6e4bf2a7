"""Re-exports names from `network.py` for programs that import them from this module."""

from patterns.sim.network import (
    DEALER,
    HEARTBEAT_TIMEOUT_S,
    PARTNERS,
    PUB,
    PULL,
    PUSH,
    RECONNECT_MAX_S,
    RECONNECT_S,
    ROUTER,
    STEADY_S,
    SUB,
    Connection,
    Frames,
    Outgoing,
    Way,
)

__all__ = [
    "DEALER",
    "HEARTBEAT_TIMEOUT_S",
    "PARTNERS",
    "PUB",
    "PULL",
    "PUSH",
    "RECONNECT_MAX_S",
    "RECONNECT_S",
    "ROUTER",
    "STEADY_S",
    "SUB",
    "Connection",
    "Frames",
    "Outgoing",
    "Way",
]
