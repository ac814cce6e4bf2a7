"""Hooks for observing a simulated cluster. The simulator's invariant checker overrides them.

Each hook is called when its event happens, before any consequence of that event. Hooks must not change the
simulation, use its random generators or schedule events: a run is identical with any observer.
"""

from typing import Any

from msgspec import Struct

from dws.protocol.messages import Copy, Drop, ObjectLock, Step
from dws.stores.interface import Decision, OpResult, PageStoreOp


class BrokenInvariant(Exception):
    """An invariant of the cluster was violated. `rule` is the invariant's short name."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text


#: The kinds of client calls.
PUT, REMOVE, GET, STREAM, ASK = "put", "remove", "get", "stream", "ask"
REVISE, READ_VERSION, LIST_VERSIONS = "revise", "read-version", "list-versions"
#: The outcomes of client calls. "unknown": the call may or may not take effect. "missing": a read got
#: NotFound. "failed": any error that guarantees that the call had no effect.
DONE, CONFLICT, MISSING = "done", "conflict", "missing"
FAILED, UNKNOWN, CRASHED = "failed", "unknown", "crashed"


class ClientCall(Struct, eq=False):
    """The record of one call by a simulated client, from its start to its outcome.

    `began` and `ended` are in virtual seconds. `since` is an index into the history of catalog states
    (`Cluster.truths`). The call is correct only if it sees that state or a newer one.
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
    lock: ObjectLock | None = None
    """The lock that a put requested."""
    steps: list[Step] = []
    """The changes of versions that the call requested."""
    bypass_governance: bool = False
    wanted: int = 0
    """The version that a read asked for, or 0 for the current one."""
    listed: list[int] = []
    """The versions that a listing of one page's versions returned."""


class SimObserver:
    """A base class of simulation hooks that do nothing by default.

    Nodes are typed as Any here to avoid a circular import. Subclasses can use the precise types.
    """

    def attach(self, world: Any) -> None:
        """Override to keep a reference to the simulated cluster. Called before its nodes start."""

    def started(self, node: Any) -> None:
        """Override to inspect a simulated node that has just started or restarted, with a new state machine.
        """

    def crashed(self, node: Any) -> None:
        """Override to observe that a simulated node has crashed and lost its non-durable state."""

    def heard(self, message: Any) -> None:
        """Override to inspect a web server's request or report to the balancer, before it is answered."""

    def told(self, node: str, message: Any) -> None:
        """Override to inspect each reply that the simulated balancer sends."""

    def ordered(self, balancer: Any, server: Any, job: Drop | Copy) -> None:
        """Override to inspect each job to copy or delete pages that the balancer sends to a web server."""

    def handed(self, decision: Decision) -> None:
        """Override to inspect each catalog change that the balancer queues for its disk, not yet durable."""

    def decided(self, decisions: list[Decision]) -> None:
        """Override to inspect newly durable catalog changes. `Cluster.truth` does not include them yet."""

    def rebuilt(self) -> None:
        """Override to inspect a catalog rebuilt from the web servers. `Cluster.truth` includes it."""

    def server_committed(self, server: Any, ops: list[PageStoreOp], results: list[OpResult]) -> None:
        """Override to inspect a web server's disk operations, once durable or refused (see `results`)."""

    def let_through(self, server: Any, frame: bytes) -> None:
        """Override to inspect each job to copy or delete pages that a web server accepts from the balancer.
        """

    def request(
        self, node: str, endpoint: str, request_id: int, body: bytes = b"", asker: object = None
    ) -> None:
        """Override to inspect each request that a simulated node sends. `asker` identifies the transfer or
        call that sent it, if the node runs several."""

    def reply(self, node: str, endpoint: str, peer: int, request_id: int) -> None:
        """Override to observe each reply of a node to a request received at `endpoint` from `peer`."""

    def called(self, call: ClientCall) -> None:
        """Override to observe the start of each call by a simulated client, such as a put or get."""

    def returned(self, call: ClientCall) -> None:
        """Override to inspect `call.outcome` when a simulated client's call ends, even by a client crash."""

    def check(self) -> None:
        """Check the invariants that the last simulated event could affect. Raise BrokenInvariant on failure.
        """

    def check_all(self) -> None:
        """Check all invariants. Called every thousand events and at the end of the run."""

    def pending(self) -> str:
        """Override to describe work that the cluster must finish before it counts as converged."""
        return ""

    def check_end(self) -> None:
        """Run the final checks, after the cluster has converged."""
