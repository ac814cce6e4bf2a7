"""Hooks for observing a simulated cluster. The simulator's invariant checker overrides them.

Each hook is called when its event happens, before any consequence of that event. Hooks must not change the
simulation, use its random generators or schedule events: a run is identical with any observer.
"""

import inspect
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from dws.messages import Copy, Drop
from dws.stores.interface import Decision, OpResult, PageStoreOp


class BrokenInvariant(Exception):
    """An invariant of the cluster was violated. `rule` is the invariant's short name."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text


#: The kinds of client calls.
PUT, REMOVE, GET, STREAM, ASK = "put", "remove", "get", "stream", "ask"
#: The outcomes of client calls. "unknown": the call may or may not take effect. "missing": a read got
#: NotFound. "failed": any error that guarantees that the call had no effect.
DONE, CONFLICT, MISSING = "done", "conflict", "missing"
FAILED, UNKNOWN, CRASHED = "failed", "unknown", "crashed"


class ClientCall(Struct, eq=False):
    """The record of one call by a simulated client, from its start to its outcome.

    `began` and `ended` are in virtual seconds. `since` is the position in the commit history of the oldest
    state that the call may see: the last one that the balancer knew to be durable when the call began.
    """

    client: str
    kind: str
    names: list[str]
    began: float
    since: int
    pages: dict[str, bytes] = {}
    """The content that a put writes, by page name."""
    conditions: dict[str, int] = {}
    """The conditions of a put or removal, as page name → expected version (0: the page must be absent)."""
    batches: list[bytes] = []
    """The ids of all write batches that this put or removal sent. A retry may use a new id."""
    ended: float = -1.0
    outcome: str = ""
    error: str = ""
    got: dict[str, bytes] = {}
    """The content that a read returned, by page name."""
    versions: dict[str, int] = {}
    """Page name → the version that a put wrote or that a read reported."""
    copies: int = 0
    """The number of replicas that a put requested."""
    max_stale_s: float = 0.0
    """How many seconds out of date the client allows a read to be."""


def _takes_body_and_asker(request: Callable[..., None]) -> bool:
    try:
        inspect.signature(request).bind("self", "node", "endpoint", "request_id", "body", "asker")
    except TypeError:
        return False
    return True


def _without_body_and_asker(request: Callable[..., None]) -> Callable[..., None]:
    """Adapt an observer's `request` hook with the older three-argument signature to the current one."""

    def wrapper(
        self: object, node: str, endpoint: str, request_id: int, body: bytes = b"", asker: object = None
    ) -> None:
        request(self, node, endpoint, request_id)

    return wrapper


class SimObserver:
    """A base class of simulation hooks that do nothing by default.

    Nodes are typed as Any here to avoid a circular import. Subclasses can use the precise types.
    """

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        if not _takes_body_and_asker(cls.request):
            cls.request = _without_body_and_asker(cls.request)  # type: ignore[method-assign]

    def attach(self, world: Any) -> None:
        """Called after the simulated world is created and before its nodes start."""

    def started(self, node: Any) -> None:
        """Called after a node has started or restarted and has created its state machine."""

    def crashed(self, node: Any) -> None:
        """Called after a node has crashed and lost its non-durable state."""

    def heard(self, message: Any) -> None:
        """Called when the balancer receives a web server's request or report. The reply may follow at once.
        """

    def told(self, node: str, message: Any) -> None:
        """Called when the balancer sends a reply."""

    def ordered(self, balancer: Any, server: Any, job: Drop | Copy) -> None:
        """Called when the balancer sends a web server a job to copy or delete pages."""

    def handed(self, decision: Decision) -> None:
        """Called when the balancer queues a catalog change for writing to disk, before it is durable."""

    def decided(self, decisions: list[Decision]) -> None:
        """Called when page catalog changes reach the disk, before the simulator adds them to its history."""

    def server_committed(self, server: Any, ops: list[PageStoreOp], results: list[OpResult]) -> None:
        """Called when operations on a server's disk are durable or were refused (see each result's code)."""

    def let_through(self, server: Any, frame: bytes) -> None:
        """Record that a web server has accepted a job from the balancer to copy or delete pages."""

    def request(
        self, node: str, endpoint: str, request_id: int, body: bytes = b"", asker: object = None
    ) -> None:
        """Called when a simulated node sends a request. `asker` identifies the transfer or call that sent it,
        if the node runs several. An override may leave out both `body` and `asker`."""

    def reply(self, node: str, endpoint: str, peer: int, request_id: int) -> None:
        """Called when a node replies to a request that it received at `endpoint` over connection `peer`."""

    def called(self, call: ClientCall) -> None:
        """Called when a client call starts."""

    def returned(self, call: ClientCall) -> None:
        """Called when a client call ends, even by a client crash. `call.outcome` holds the result."""

    def check(self) -> None:
        """Check the invariants that the last simulated event could affect. Raise BrokenInvariant on failure.
        """

    def check_all(self) -> None:
        """Check all invariants. Called every thousand events and at the end of the run."""

    def check_end(self) -> None:
        """Run the final checks, after the cluster has converged."""


#: The name of `SimObserver` in release 0.1.
Observer = SimObserver
