"""What can happen to a web server.

What lives here: events as plain values. What must not: handling them.

`tag` is that of the effect which an event answers (effects.py). `balancer` is an index
among the balancers that the server was given.
"""

from typing import Any

from msgspec import Struct

from dws import messages
from dws.stores.interface import OpResult
from dws.webserver.effects import AskPeer, Report


class Figures(Struct):
    """What only the shell can measure."""

    cpu_share: float = 0.0
    write_age_s: float = -1.0
    read_age_s: float = -1.0
    write_wait_s: float = 0.0
    """How long the writer has had work and finished none."""
    read_wait_s: float = 0.0
    """The same of the checker."""
    refuses: str = ""
    """What the disk refuses at once, and why. Then there is a wait, too."""
    disk_full: bool = False


class PeerAsked(Struct):
    """A request on the ROUTER, other than Fetch and Read, which have methods of their own."""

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
    """The checker thread has read what an Inspect named: what was found of each part."""

    tag: Any
    verdicts: list[int]


class Doubted(Struct):
    """The store came across pages that are not as their records say."""

    pages: list[tuple[str, int]]


class BalancerAdded(Struct):
    """There is one balancer more than before."""


class BalancerUp(Struct):
    """The connection to a balancer was (re)made: it may be a new one."""

    balancer: int = 0


class HttpUp(Struct):
    """The HTTP endpoint beside this server is at `endpoint`; empty: it is gone."""

    endpoint: str


class Tick(Struct):
    figures: Figures


Event = (
    PeerAsked | JobCame | ReportAnswered | ReportUnanswered | PeerAnswered | PeerUnanswered | Written
    | Inspected | Doubted | BalancerAdded | BalancerUp | HttpUp | Tick
)  # fmt: skip


def answered(asked: Report | AskPeer, body: memoryview, data: memoryview) -> ReportAnswered | PeerAnswered:
    """A reply has come to this. Raises one of messages.MalformedMessage if it is none."""
    if isinstance(asked, Report):
        return ReportAnswered(asked.tag, messages.decode_server_reply(body), asked.balancer)
    return PeerAnswered(asked.tag, messages.decode_page_reply(body), data)


def unanswered(asked: Report | AskPeer) -> ReportUnanswered | PeerUnanswered:
    """No reply has come to this in time."""
    if isinstance(asked, Report):
        return ReportUnanswered(asked.tag, asked.balancer)
    return PeerUnanswered(asked.tag)
