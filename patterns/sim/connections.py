"""Re-exports the simulated network's connection classes, so that existing imports keep working."""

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
