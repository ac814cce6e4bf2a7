"""The input events of a web server's state machine.

`tag` is the tag of the effect that caused the event. `balancer` is an index into the list of balancers.
"""

from typing import Any

from msgspec import Struct

from dws import messages
from dws.stores.interface import OpResult
from dws.webserver.effects import AskPeer, Report


class ProcessMetrics(Struct):
    """Process and disk measurements that the I/O layer passes to the state machine."""

    cpu_share: float = 0.0
    write_age_s: float = -1.0
    read_age_s: float = -1.0
    write_wait_s: float = 0.0
    """The time for which the writer thread has had work without finishing any."""
    read_wait_s: float = 0.0
    """The time for which the checker thread has had work without finishing any."""
    refuses: str = ""
    """A description of the disk's error if it rejects reads or writes. The matching wait time is set too."""
    disk_full: bool = False


class PeerAsked(Struct):
    """An incoming request, other than Fetch and Read, which bypass the event handler."""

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
    """The checker thread has finished an Inspect effect, with one verdict for each part."""

    tag: Any
    verdicts: list[int]


class Doubted(Struct):
    """The store found pages whose content is missing or does not match their records."""

    pages: list[tuple[str, int]]


class BalancerAdded(Struct):
    """A balancer was added to the server's list of balancers."""


class BalancerUp(Struct):
    """The connection to a balancer was established or re-established. The balancer may have restarted."""

    balancer: int = 0


class HttpUp(Struct):
    """This server's HTTP endpoint is now at `endpoint`, or is down if `endpoint` is empty."""

    endpoint: str


class Tick(Struct):
    figures: ProcessMetrics


Event = (
    PeerAsked | JobCame | ReportAnswered | ReportUnanswered | PeerAnswered | PeerUnanswered | Written
    | Inspected | Doubted | BalancerAdded | BalancerUp | HttpUp | Tick
)  # fmt: skip


def answered(asked: Report | AskPeer, body: memoryview, data: memoryview) -> ReportAnswered | PeerAnswered:
    """Decode the reply to a request into an event. Raises one of messages.MalformedMessage if invalid."""
    if isinstance(asked, Report):
        return ReportAnswered(asked.tag, messages.decode_server_reply(body), asked.balancer)
    return PeerAnswered(asked.tag, messages.decode_page_reply(body), data)


def unanswered(asked: Report | AskPeer) -> ReportUnanswered | PeerUnanswered:
    """Return the event for a request that timed out."""
    if isinstance(asked, Report):
        return ReportUnanswered(asked.tag, asked.balancer)
    return PeerUnanswered(asked.tag)
