"""The events that a web server's state machine receives, and the effects (I/O actions) that it returns.

A `tag` field identifies the request or write that an event is the result of. A `balancer` field is an index
into the server's list of balancers.
"""

from typing import Any, Final

from msgspec import Struct

from dws.protocol import messages
from dws.protocol.effects import Effect, Effects, Purpose
from dws.protocol.messages import Beat, Read
from dws.stores.interface import DiscardStaged, OpResult, PageStoreOp, Part


class AnswerData(Effect):
    """An instruction to reply to the request with id `token`, attaching binary data."""

    token: int
    message: object
    data: bytes


class Report(Effect, omit_defaults=True):
    """An instruction to send a request to a balancer. `tag` labels the reply or timeout."""

    message: object
    tag: Purpose
    timeout_s: float
    # An index into the server's list of balancers.
    balancer: int = 0


class AskPeer(Effect):
    """An instruction to send a request to another web server. `tag` labels the reply or timeout."""

    endpoint: str
    message: object
    tag: Purpose
    timeout_s: float


class Write(Effect):
    """An instruction to queue a page store write. `tag` is a label that is returned with the result. Writes
    in the same queue (`kind`) complete in order."""

    kind: str  # one of write_classes
    op: PageStoreOp
    tag: Purpose
    cost_bytes: int


class Inspect(Effect):
    """An instruction to verify `parts` of pages on disk in the background, or with no parts, to test that the
    disk is readable. `tag` is returned with the result. Only one check per type of tag may be pending."""

    parts: list[Part]
    tag: Purpose


class Load(Effect):
    """An instruction to read a range of a page outside the event loop. `tag` is returned with the data."""

    read: Read
    tag: Purpose


class Publish(Effect):
    beat: Beat


#: The maximum number of bytes that the writer thread commits together.
WRITE_BATCH_BYTES: Final = 16 << 20


def write_classes(queue_bytes: int) -> dict[str, tuple[int, int]]:
    """Return the disk writer's queues, which take turns, as {name: (bytes written per turn, capacity in
    bytes)}. `queue_bytes` is Config.write_queue_bytes."""
    # An upload's commit may carry a whole batch, which must fit in the queue along with the chunks.
    limit = 8 * queue_bytes
    return {"upload": (4 << 20, limit), "copy": (4 << 20, limit), "drop": (1 << 20, 1 << 20)}


class FilesDiscard(Purpose, frozen=True):
    """The I/O label for deleting temporary upload files that are no longer needed."""


def discard(kind: str, handles: list[int]) -> Effects:
    """Return an instruction to delete temporary upload files. `kind` must name the write queue that wrote the
    files, so that the deletion runs after those writes."""
    return [Write(kind, DiscardStaged(handles), FilesDiscard(), 0)] if handles else []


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
