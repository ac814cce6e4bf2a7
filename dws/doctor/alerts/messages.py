"""The messages to receivers, before they are rendered, and what each receiver has been told.

The latter is stored in the cluster, so that another host can continue.
"""

from typing import Literal

import msgspec
from msgspec import Struct

AlertKey = tuple[str, str]


class Alert(Struct, frozen=True):
    """A finding that has lasted long enough to be sent. `since` is the Unix time of its first sighting."""

    code: str
    where: str
    text: str
    next: str
    since: float

    @property
    def key(self) -> AlertKey:
        """The alert's identity. Its text is no part of it, because it holds counts and ages."""
        return self.code, self.where


class Message(Struct, frozen=True):
    """One notification, with the alerts that are new to its receiver, those that last, and those that ended.

    Attributes:
        cluster: A name by which people recognize the cluster.
        host: The name of the host or balancer that sends the message.
    """

    event: Literal["problem", "reminder", "resolved", "test", "heartbeat"]
    cluster: str
    host: str
    at: float
    new: tuple[Alert, ...] = ()
    ongoing: tuple[Alert, ...] = ()
    resolved: tuple[Alert, ...] = ()


class Outcome(Struct, frozen=True):
    """The result of one attempt to deliver a message.

    Attributes:
        error: Why the attempt failed, or "". It is stored and shown, so it holds no secret.
        retry_after_s: The pause that the receiver asked for.
    """

    error: str = ""
    retry_after_s: float = 0.0


class Delivery(Struct, frozen=True):
    """The deliveries to one receiver. Times are Unix times, or 0 for never.

    Attributes:
        told: The keys of the alerts that the receiver takes for unresolved, as of `told_at`.
        sent_at: When the last message was delivered. For a heartbeat URL, it is up to an hour behind.
        error: Why the last attempt failed, or "".
        test_id: That of the last test message that was attempted. `test_error` is its result.
    """

    told: tuple[AlertKey, ...] = ()
    told_at: float = 0.0
    sent_at: float = 0.0
    error: str = ""
    failing_since: float = 0.0
    test_id: str = ""
    test_error: str = ""


class AlertState(Struct, frozen=True):
    """The alerts that any receiver takes for unresolved, and the deliveries by receiver id."""

    alerts: tuple[Alert, ...] = ()
    deliveries: dict[str, Delivery] = {}


def decode_state(content: bytes) -> AlertState:
    """Decode the state's page. An unreadable one counts as empty, which only repeats messages."""
    try:
        return msgspec.json.decode(content, type=AlertState)
    except msgspec.DecodeError:
        return AlertState()
