"""The balancer's record of one web server: its conditions, its state and what it may be used for.

A server is *joining* until the balancer's list of its pages matches its disk. After that, its heartbeats make
it alive, suspect or dead. A server that sends heartbeats but fails health checks is suspect too, and a server
that an operator is emptying is draining.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from dws.protocol.limits import LEVEL
from dws.protocol.messages import ALIVE, CONTESTED, DEAD, DRAINING, JOINING, SUSPECT, Hello, ServerRef
from dws.protocol.places import full_place
from patterns.errors import LocalError

#: Clients and other servers can read pages from the server.
LIVE: Final = "live"
#: Reads go to this server before other live servers.
PREFERRED: Final = "preferred"
#: The server continues the uploads that were already assigned to it.
KEEPS_UPLOADS: Final = "keeps_uploads"
#: The server receives new pages, and excess replicas may be deleted from it.
ACCEPTS_WRITES: Final = "accepts_writes"
#: The server's replicas count toward the replication factor.
COUNTS: Final = "counts"
CAPABILITIES: Final = frozenset({LIVE, PREFERRED, KEEPS_UPLOADS, ACCEPTS_WRITES, COUNTS})


class Condition(Struct, frozen=True):
    """An abnormal condition of a server, with the resulting state and the capabilities that remain."""

    applies: "Callable[[Server], bool]"
    state: str
    capabilities: frozenset[str]


#: A server's capabilities are the intersection of those its active conditions allow. The first active
#: condition determines its state. With no active condition, it is alive and has all capabilities.
CONDITIONS: Final = (
    Condition(lambda server: server.contested, CONTESTED, frozenset({LIVE, PREFERRED, COUNTS})),
    Condition(lambda server: server.liveness == DEAD, DEAD, frozenset()),
    Condition(lambda server: not server.synced, JOINING, frozenset()),
    Condition(lambda server: server.liveness == SUSPECT, SUSPECT, frozenset({LIVE, KEEPS_UPLOADS, COUNTS})),
    Condition(lambda server: bool(server.unhealthy), SUSPECT, frozenset({LIVE, KEEPS_UPLOADS, COUNTS})),
    Condition(lambda server: server.long_unhealthy, SUSPECT, frozenset({LIVE, KEEPS_UPLOADS})),
    Condition(lambda server: server.draining, DRAINING, frozenset({LIVE, PREFERRED, KEEPS_UPLOADS})),
)
_HISTORY: Final = 32


class Server(Struct, eq=False):
    """A web server as the balancer sees it. Only the methods of this class may change its fields."""

    number: int
    id: bytes
    name: str
    incarnation: int = 0
    pages_endpoint: str = ""
    jobs_endpoint: str = ""
    http_endpoint: str = ""
    dws_version: str = ""
    place: str = ""
    """The server's location, such as `region/room/host`. Empty until it is loaded or the server registers."""
    joined_at: float = 0.0

    # Observed facts. `liveness` is the failure detector's verdict.
    liveness: str = DEAD
    synced: bool = False
    compared: bool = False
    """True if the balancer has read this server's complete page list since the balancer started."""
    contested: bool = False
    draining: bool = False
    is_accounted_for: bool = False  # as in KnownServer
    paused_until: float = 0.0
    """The end of the maintenance window in which an operator expects the server to be offline."""
    unhealthy: str = ""
    """The reason why the server is suspect although it sends heartbeats, or "" if it is healthy."""
    unhealthy_since: float = 0.0
    long_unhealthy: bool = False
    disk_full: bool = False
    """True if the disk is full. The server then gets no new pages, but stays alive and serves reads."""

    # Derived from the facts by CONDITIONS.
    state: str = DEAD
    live: bool = False
    preferred: bool = False
    keeps_uploads: bool = False
    accepts_writes: bool = False
    counts: bool = False

    history: deque[str] = field(default_factory=lambda: deque(maxlen=_HISTORY))

    def is_at(self, hello: Hello) -> bool:
        """Return True if a registration request has the endpoints already recorded for this server."""
        return (hello.pages_endpoint, hello.jobs_endpoint) == (self.pages_endpoint, self.jobs_endpoint)

    def join(self, hello: Hello, now: float) -> None:
        """Record that the web server has registered with the balancer, possibly after a restart."""
        if hello.incarnation != self.incarnation:
            self.synced = self.contested = False
            self.unhealthy = ""
            self.long_unhealthy = False
        self.name = hello.name
        self.incarnation = hello.incarnation
        self.pages_endpoint = hello.pages_endpoint
        self.jobs_endpoint = hello.jobs_endpoint
        self.http_endpoint = hello.http_endpoint
        self.dws_version = hello.dws_version
        self.place = full_place(hello.place, hello.pages_endpoint)
        self.joined_at = now
        self.liveness = ALIVE
        self._update_state("joined")

    def set_liveness(self, liveness: str) -> None:
        """Record the failure detector's verdict: alive, suspect or dead."""
        self.liveness = liveness
        if liveness == DEAD:
            # A dead server must register and be compared again before its replicas count.
            self.synced = False
        self._update_state(f"detected as {liveness}")

    def sync(self, synced: bool) -> None:
        """Record whether the balancer's list of the server's pages matches the server's disk."""
        if synced and self.liveness == DEAD:
            raise LocalError(f"{self.name} is dead and cannot be marked in sync", self.history)
        self.synced = synced
        self.compared = self.compared or synced
        self._update_state("in sync" if synced else "out of sync")

    def contest(self) -> None:
        """Record that two processes are using this server's identity."""
        self.contested = True
        self._update_state("contested")

    def set_health(self, why: str, now: float) -> bool:
        """Set why the server is unhealthy ("" if healthy). Return True if it switched between the two."""
        changed = bool(why) != bool(self.unhealthy)
        self.unhealthy = why
        if changed:
            self.unhealthy_since = now
            self.long_unhealthy = False
            self._update_state(f"unhealthy: {why}" if why else "healthy")
        return changed

    def set_disk_full(self, disk_full: bool) -> bool:
        """Record whether the server's disk is full. Return True if the value changed."""
        changed, self.disk_full = disk_full != self.disk_full, disk_full
        return changed

    def expire(self, long_s: float, now: float) -> None:
        """Stop counting the server's replicas once it has been unhealthy for `long_s` seconds."""
        for_long = bool(self.unhealthy) and now - self.unhealthy_since >= long_s
        if for_long != self.long_unhealthy:
            self.long_unhealthy = for_long
            self._update_state("is long unhealthy")

    def drain(self, draining: bool) -> None:
        self.draining = draining
        self._update_state("drain started" if draining else "drain cancelled")

    def pause(self, until: float) -> None:
        """Delay repair of the server's pages until this time if it goes offline. It stays fully usable."""
        self.paused_until = until

    def paused_s(self, now: float) -> float:
        """Return the seconds left in the server's maintenance pause."""
        return max(0.0, self.paused_until - now)

    def end_membership(self) -> None:
        """Reset the server to the state it had before it registered."""
        self.incarnation = 0
        self.liveness, self.synced = ALIVE, False
        self._update_state("unregistered")

    def leave(self) -> None:
        """Mark a server that an operator removed as dead, even if it came back during the removal."""
        self.incarnation = 0
        self.liveness, self.synced = DEAD, False
        self._update_state("forgotten")

    def _update_state(self, event: str) -> None:
        self.history.append(event)
        active = [condition for condition in CONDITIONS if condition.applies(self)]
        self.state = active[0].state if active else ALIVE
        capabilities = CAPABILITIES.intersection(*(condition.capabilities for condition in active))
        self.live = LIVE in capabilities
        self.preferred = PREFERRED in capabilities
        self.keeps_uploads = KEEPS_UPLOADS in capabilities
        self.accepts_writes = ACCEPTS_WRITES in capabilities
        self.counts = COUNTS in capabilities

    def ref(self) -> ServerRef:
        """Return the description of this server that is sent to clients and other servers."""
        return ServerRef(
            self.number, self.name, self.pages_endpoint, self.incarnation, self.http_endpoint, LEVEL,
            self.place,
        )  # fmt: skip
