"""The input events of a web server's state machine.

A `tag` field identifies the request or write that an event is the result of. A `balancer` field is an index
into the server's list of balancers.
"""

from typing import Any

from msgspec import Struct

from dws.protocol import messages
from dws.stores.interface import OpResult
from dws.webserver.effects import AskPeer, Report


class ProcessMetrics(Struct):
    """Process and disk measurements that the I/O layer passes to the state machine."""

    cpu_share: float = 0.0
    write_age_s: float = -1.0
    read_age_s: float = -1.0
    write_wait_s: float = 0.0
    """How long the disk writer thread has been stalled: it has had work but finished none."""
    read_wait_s: float = 0.0
    """How long a thread that reads pages has been stalled: it has had work but finished none."""
    refuses: str = ""
    """The error text if the disk rejects all reads or all writes. That also counts as being stalled."""
    disk_full: bool = False
    inodes: int = 0
    inodes_free: int = 0
    growth_bytes_s: float = 0.0
    refused_bytes: int = 0
    quarantined: int = 0
    metadata_bytes: int = 0


class PeerAsked(Struct):
    """An event for an incoming request to this web server. Page reads skip events, for speed."""

    peer: bytes
    token: int
    message: Any
    data: memoryview


class JobCame(Struct):
    message: Any


class ReportAnswered(Struct):
    tag: Any
    message: Any
    balancer: int = 0


class ReportUnanswered(Struct):
    tag: Any
    balancer: int = 0


class PeerAnswered(Struct):
    tag: Any
    message: Any
    data: memoryview


class PeerUnanswered(Struct):
    tag: Any


class Written(Struct):
    tag: Any
    result: OpResult


class Inspected(Struct):
    """A background verification of page ranges on disk has finished, with one result code per range."""

    tag: Any
    verdicts: list[int]


class Loaded(Struct):
    """A range of a page has been read from the disk. `data` is None if the page is not stored here."""

    tag: Any
    data: bytes | None


class Doubted(Struct):
    """The store found pages whose content is missing or does not match their metadata."""

    pages: list[tuple[str, int]]


class BalancerAdded(Struct):
    """A balancer was added to the server's list of balancers."""


class BalancerRemoved(Struct):
    """A balancer was dropped from the list. Its index is unused until the next `BalancerUp` for it."""

    balancer: int


class BalancerUp(Struct):
    """The connection to a balancer was established or re-established. The balancer may have restarted."""

    balancer: int = 0


class HttpUp(Struct):
    """This server's HTTP endpoint is now at `endpoint`, or is down if `endpoint` is empty."""

    endpoint: str


class Tick(Struct):
    figures: ProcessMetrics
    wall: float = 0.0  # the Unix time, or 0 if it is unknown


BalancerEvent = BalancerAdded | BalancerRemoved | BalancerUp
Event = (
    PeerAsked | JobCame | ReportAnswered | ReportUnanswered | PeerAnswered | PeerUnanswered | Written
    | Inspected | Loaded | Doubted | BalancerEvent | HttpUp | Tick
)  # fmt: skip


def answered(request: Report | AskPeer, body: memoryview, data: memoryview) -> ReportAnswered | PeerAnswered:
    """Decode a balancer's or web server's reply into an event. Raises MalformedMessage if it is invalid."""
    if isinstance(request, Report):
        return ReportAnswered(request.tag, messages.decode_server_reply(body), request.balancer)
    return PeerAnswered(request.tag, messages.decode_page_reply(body), data)


def unanswered(request: Report | AskPeer) -> ReportUnanswered | PeerUnanswered:
    """Return the timeout event for a web server's request to a balancer or to another web server."""
    if isinstance(request, Report):
        return ReportUnanswered(request.tag, request.balancer)
    return PeerUnanswered(request.tag)
