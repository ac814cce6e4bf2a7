"""The records of the receivers of alerts, and their health.

Each receiver is a JSON document in the user metadata of one of a fixed set of pages. Conditional writes
therefore keep the limit, and removed receivers do not pile up.
"""

from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from msgspec import Struct

from dws.doctor.alerts.state import AlertState, Delivery
from dws.protocol.messages import Record
from dws.protocol.names import RECEIVER_PAGES
from dws.tenancy.records import DOCUMENT

RECEIVERS_MAX: Final = len(RECEIVER_PAGES)
UNSEALABLE: Final = "the URL was not stored with this cluster's key file"

_Health = Literal["unused", "ok", "failing", "unusable"]


class Receiver(Struct, frozen=True):
    """A URL that gets alerts or, with `is_heartbeat`, a ping while there are no problems.

    Attributes:
        shown: The URL without its secrets.
        sealed: The URL, encrypted for the public key `sealed_for`. Without keys, it is not encrypted.
        test_id: A new value asks the watcher to send a test message.
        cluster: The cluster's id. A copy of the record has no effect in any other cluster.
        digest: A hash of the URL that cannot be computed without the admin key.
    """

    id: str
    shown: str
    sealed: bytes
    is_heartbeat: bool = False
    test_id: str = ""
    cluster: bytes = b""
    sealed_for: str = ""
    digest: str = ""
    added_at: float = 0.0

    @property
    def extra(self) -> dict[str, str]:
        """The user metadata that stores this record."""
        return {DOCUMENT: msgspec.json.encode(self).decode()}


class ReceiverInfo(Struct, frozen=True):
    """A receiver as the command line and the console show it. `url` is masked."""

    id: str
    url: str
    heartbeat: bool
    added_at: float
    state: _Health
    sent_at: float | None
    failing_since: float | None
    error: str


def receiver_of(record: Record, cluster: bytes) -> Receiver | None:
    """Decode a page. Return None if its receiver was removed, or was copied from another cluster."""
    try:
        receiver = msgspec.json.decode(record.extra.get(DOCUMENT, ""), type=Receiver)
    except msgspec.DecodeError:
        return None
    return receiver if receiver.cluster == cluster and record.name in RECEIVER_PAGES else None


def receivers_of(records: Iterable[Record], cluster: bytes) -> list[Receiver]:
    """Return the receivers that are in force."""
    return [receiver for record in records if (receiver := receiver_of(record, cluster))]


def info_of(receiver: Receiver, state: AlertState, public_key: str) -> ReceiverInfo:
    """Describe a receiver. `public_key` is that of the cluster, or "" if the cluster has no keys."""
    delivery = state.deliveries.get(receiver.id, Delivery())
    error = delivery.error
    health: _Health = "failing" if error else "ok" if delivery.sent_at else "unused"
    if receiver.sealed_for != public_key:
        health, error = "unusable", UNSEALABLE
    return ReceiverInfo(
        receiver.id, receiver.shown, receiver.is_heartbeat, receiver.added_at, health,
        delivery.sent_at or None, delivery.failing_since or None, error,
    )  # fmt: skip
