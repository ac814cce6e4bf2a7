"""What a receiver is told, before it is rendered as JSON, mail or a chat message."""

from typing import Literal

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
