"""What each receiver has been told. It is stored in the cluster, so that another host can continue."""

import msgspec
from msgspec import Struct

from dws.doctor.alerts.messages import Alert, AlertKey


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
