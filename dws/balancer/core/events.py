"""The events that the balancer's state machines receive, and the effects (I/O actions) that they return."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from msgspec import Struct

from dws.protocol.effects import Effect, Purpose
from dws.protocol.messages import Beat, Record
from dws.stores.interface import CatalogEntry, Decision, KnownServer, LogStep, RebuildState, StoredRevision
from dws.stores.shared_log import Transaction


class ClientAsked(Struct):
    """A client's request. Nodes count as admins, and so does every client of a cluster without keys."""

    token: int
    message: Any
    is_from_admin: bool = True


class ServerAsked(Struct):
    token: int
    message: Any


class Beaten(Struct):
    peer: bytes
    incarnation: int
    sequence: int
    beat: Beat


class Answered(Struct):
    """A web server replied to a request from the balancer. `tag` identifies that request."""

    tag: Any
    message: Any


class Unanswered(Struct):
    tag: Any


class Persisted(Struct):
    number: int


class CatalogChecked(Struct):
    """The catalog has passed the check that the last `CheckCatalog` asked for."""


class LinkUp(Struct):
    server: int


class LinkDown(Struct):
    server: int


class Tick(Struct):
    """A timer event. `wall` is the Unix time, or 0 if it is unknown, in which case no page expires."""

    wall: float = 0.0
    may_be_deposed: bool = False  # the leader lease has expired, so clients are refused


class CopiesChanged(Struct):
    """The cluster's default number of copies has changed. Uploads in progress keep their number."""

    copies: int


class DecisionsApplied(Struct):
    """Catalog changes made by the leader balancer have been written to this standby's catalog."""

    decisions: list[Decision]


Event = (
    ClientAsked | ServerAsked | Beaten | Answered | Unanswered | Persisted | LinkUp | LinkDown | Tick
    | CopiesChanged | CatalogChecked
)  # fmt: skip


class Push(Effect):
    """Send an encoded copy or delete job to a web server over its ZeroMQ PUSH socket."""

    server: int
    frame: bytes


class Ask(Effect):
    """Send a request to a web server. `tag` is returned with the reply or timeout to identify the request."""

    server: int
    message: object
    tag: Purpose
    timeout_s: float


class Connect(Effect):
    """Connect to a web server: a monitored PUSH socket for jobs, and a DEALER socket for requests."""

    server: int
    pages_endpoint: str
    jobs_endpoint: str


class Disconnect(Effect):
    """Close both sockets to a server. Queued messages are lost, and their senders must retry."""

    server: int


class Persist(Effect):
    """Write a catalog change to disk. `Persisted` events confirm the writes, in order."""

    decision: Decision


class CheckCatalog(Effect):
    """Verify every row and sum of the catalog on disk, in a scan that begins after this effect.

    `CatalogChecked` follows if the catalog is intact. Otherwise the balancer ends. The I/O layer may delay
    the scan. A balancer asks for one check at a time.
    """


class HurryCheck(Effect):
    """Begin the scan of the pending `CheckCatalog` now, if it is still delayed."""


class Rebuilt(Effect):
    """Write the catalog that was rebuilt from the web servers' page lists, then start the balancer on it.

    `epoch` initializes the catalog's counter of balancer runs. `decision` exceeds every catalog change number
    that a web server has seen. `starts` has the (epoch, nonce) of the last balancer run that each server saw.
    """

    cluster: bytes
    epoch: int
    decision: int
    starts: list[tuple[int, int]]
    servers: list[KnownServer]
    entries: Callable[[], Iterable[CatalogEntry]]
    state: RebuildState | None = None

    @property
    def records(self) -> Iterator[Record]:
        return (entry for entry in self.entries() if isinstance(entry, Record))

    @property
    def history(self) -> Iterator[StoredRevision]:
        return (entry for entry in self.entries() if isinstance(entry, StoredRevision))


# Effects used only in HA mode.


class Transact(Effect):
    """Run a transaction on etcd. `tag` is returned with the response or failure to identify the request.
    `lane` selects the worker pool. A transaction never waits for transactions in another pool."""

    lane: int
    transaction: Transaction
    tag: Purpose
    timeout_s: float


class Compact(Effect):
    """Let etcd discard its history before this revision. The result is not awaited."""

    revision: int


class ApplyEntries(Effect):
    """Write these log entries durably to the local catalog, then call `LeaderElection.entries_applied`."""

    steps: list[LogStep]


class Lead(Effect):
    """Start acting as the leader balancer. Its catalog has already applied the whole log in etcd."""


class EndRun(Effect):
    """Stop the balancer and restart it from the catalog on disk.

    If `error` is set, an operator must intervene first. If `copy` is set, the catalog must first be replaced
    by a copy of another balancer's catalog. `is_diverged` marks the error that such a copy would resolve.
    """

    text: str
    error: bool = False
    copy: bool = False
    is_diverged: bool = False
