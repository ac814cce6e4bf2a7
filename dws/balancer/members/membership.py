"""Cluster membership: the registry of web servers, validation of registrations, and failure detection."""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from dws.balancer.members.failure_domains import FailureDomains
from dws.balancer.members.server import Server
from dws.errors import BadRequest, BehindCatalog, DwsError, OverBound, Refused, Stale, TryAgain, WrongCluster
from dws.primitives.versions import old_peer_refusal
from dws.protocol.addresses import endpoint_error
from dws.protocol.config import Config
from dws.protocol.limits import REBUILD_EPOCH_STEP, REFUSED_MAX, SERVER_NUMBER_MAX, SERVERS_MAX, TEXT_MAX
from dws.protocol.messages import ALIVE, DEAD, JOINING, Error, Hello, RefusedServer, ServerRef
from dws.protocol.places import full_place, parse_place
from dws.stores.interface import CatalogHead, KnownServer
from patterns.heartbeat import Watcher

_RETRY_S: Final = 0.1
#: A heartbeat from a server's old process this long after its new one registered means that both are running.
_DUPLICATE_AFTER_S: Final = 2.0
#: The maximum number of server names listed in a message.
_NAMED_MAX: Final = 5
#: How long a new cluster expects its first web servers, and further ones once it has enough for its default
#: number of copies.
_FIRST_START_S: Final = 15.0
_FURTHER_SERVERS_S: Final = 2.0

#: A rejected server retries every second. After this long without a retry, it is no longer reported.
_GONE_S: Final = 30.0


class Members:
    def __init__(self, head: CatalogHead, config: Config, now: float) -> None:
        self._head = head
        self._watcher = Watcher(config.suspect_s, config.down_dead_s, config.dead_s)
        self._restart_s = config.restart_s
        self.copies = config.copies
        """The number of servers that must hold a page, unless the page has its own number."""
        self.by_number: dict[int, Server] = {}
        self.by_id: dict[bytes, Server] = {}
        self.table = head.epoch << 32
        """The version of the web server address list that clients cache. It includes the balancer's start
        count, so that a client never mistakes its old list for that of a restarted balancer."""
        self.behind: Error | None = None
        """The error returned for requests once a server has proved that this catalog is outdated."""
        self._counters: Counter[str] = Counter()
        self.in_catalog: dict[int, tuple[str, str]] = {}
        """Server number → its name and failure domain as saved in the catalog."""
        self._domains: FailureDomains | None = None
        self._last_number = head.last_number
        self._starting_until = now if head.servers else now + _FIRST_START_S
        self._vouching = {known.server for known in head.servers}
        """The ids of the web servers whose registration would confirm that the catalog is not an old copy.
        Emptied as soon as one of them registers."""
        for known in head.servers:
            server = self._register(known)
            # Assume that it will register soon. The heartbeat timeout marks it dead otherwise.
            server.set_liveness(ALIVE)
            self._watcher.join(server.id, 0, now)

    @property
    def counters(self) -> dict[str, int]:
        return dict(self._watcher.counters + self._counters)

    @property
    def domains(self) -> FailureDomains:
        """The failure domains of the servers, recomputed when a server's location changes."""
        if self._domains is None:
            self._domains = FailureDomains({number: each.place for number, each in self.by_number.items()})
        return self._domains

    def refs(self) -> list[ServerRef]:
        return [server.ref() for server in self.by_number.values() if server.incarnation]

    def still_to_sync(self) -> bool:
        """Return True if a web server's page list is still being read, so more replicas may be found."""
        return any(server.state == JOINING for server in self.by_number.values())

    def is_starting(self, now: float) -> bool:
        """Return True while a cluster that starts for the first time expects more web servers to join."""
        return now < self._starting_until

    def count_expected(self, now: float) -> int:
        """Return the number of servers for new pages, including those that may only be restarting."""
        return sum(
            it.liveness != DEAD or self.silence_s(it, now) < self._restart_s or it.paused_s(now) > 0
            for it in self.by_id.values()
            if not it.draining
        )

    def doubt(self) -> Error | None:
        """Return a "try again" error until a web server confirms that the catalog is not an old backup.

        Any server listed in the catalog confirms this by registering without having seen a newer catalog
        change. Return None after that, or if the catalog lists no servers.
        """
        if not self._vouching:
            return None
        awaited = [self.by_id[peer] for peer in self._vouching if self.by_id[peer].liveness != DEAD]
        text = "no known web server has connected yet to confirm that the catalog is up to date"
        advice = (
            f"waiting for {_names_of(awaited)}"
            if awaited
            else "start a web server, or remove those that are gone with `dws node forget`"
        )
        return Error(TryAgain.code, f"{text}; {advice}", _RETRY_S)

    def examine(self, hello: Hello, knows_start: bool, decision: int) -> DwsError | None:
        """Return the reason to reject a web server's registration, or None to accept it.

        Args:
            knows_start: True if the catalog records the balancer run that the server last registered with.
            decision: The number of the catalog's latest change.
        """
        known = self.by_id.get(hello.server)
        if self.behind is not None:
            return BehindCatalog(self.behind.text)
        for endpoint in (hello.pages_endpoint, hello.jobs_endpoint):
            if problem := endpoint_error(endpoint):
                return BadRequest(f"{hello.name} announced an invalid endpoint: {problem}")
        if hello.http_endpoint and (problem := endpoint_error(hello.http_endpoint, ("http", "https"))):
            return BadRequest(f"{hello.name} announced an invalid endpoint: {problem}")
        try:
            parse_place(hello.place)
        except ValueError as error:
            return BadRequest(f"{hello.name} announced an invalid place: {error}")
        if hello.cluster and hello.cluster != self._head.cluster:
            return WrongCluster(
                f"server {hello.name} belongs to cluster {hello.cluster.hex()}, but this catalog belongs to "
                f"{self._head.cluster.hex()}; no data was deleted. Start the balancer on the right catalog, "
                f"or with --rebuild if that is lost"
            )
        if self._is_from_before_rebuild(hello):
            # The balancer start and change number that the server saw belong to the lost catalog.
            knows_start, decision = True, max(decision, hello.decision)
        if hello.cluster and not knows_start:
            return BehindCatalog(
                f"this catalog is an old copy: it has no record of balancer run {hello.start_epoch}, which "
                f"{hello.name} saw; no data was deleted. Restore the newest catalog, or use --rebuild"
            )
        if hello.decision > decision:
            return BehindCatalog(
                f"{hello.name} has seen catalog change {hello.decision}, but this catalog ends at "
                f"{decision}, so it is an old copy; no data was deleted. Restore the newest catalog, or "
                "start with --rebuild"
            )
        if refusal := old_peer_refusal(f"the web server {hello.name}", hello.dws_version):
            return refusal
        if not hello.cluster and hello.pages:
            text = f"{hello.name} has {hello.pages} files but no cluster id"
            return Refused(f"{text}: start the balancer with --rebuild to add them to its catalog")
        if known is not None and hello.incarnation < known.incarnation:
            return Stale(f"a newer run of {hello.name} has registered; is its data directory in use twice?")
        if any(self._has_same_name(server, hello) for server in self.by_number.values()):
            return Refused(f"the name {hello.name} is already in use; start this server with another --name")
        if known is None and len(self.by_id) >= SERVERS_MAX:
            return OverBound(f"too many servers (limit: {SERVERS_MAX}): remove some with `dws node forget`")
        if known is None and self._last_number >= SERVER_NUMBER_MAX:
            return OverBound(f"this catalog has run out of server numbers (limit: {SERVER_NUMBER_MAX})")
        return None

    def proves_outdated(self, hello: Hello, refusal: DwsError) -> bool:
        """Return True if a web server's rejected registration proves that the catalog is an old copy. Unknown
        servers are not trusted, nor is a second process with the identity of a registered server."""
        known = self.by_id.get(hello.server)
        return isinstance(refusal, BehindCatalog) and known is not None and not known.incarnation

    def mark_outdated(self, proof: DwsError) -> list[Server]:
        """Refuse all requests because the catalog is an old copy. Unregister and return registered servers.
        """
        self.behind = Error(BehindCatalog.code, f"the balancer refuses all requests: {proof}")
        followers = [server for server in self.by_id.values() if server.incarnation]
        for server in followers:
            server.end_membership()
        return followers

    def _has_same_name(self, server: Server, hello: Hello) -> bool:
        return (server.name, bool(server.incarnation)) == (hello.name, True) and (
            server.id != hello.server and server.liveness != DEAD
        )

    def _is_from_before_rebuild(self, hello: Hello) -> bool:
        # A rebuild raises the balancer's start count (epoch) by REBUILD_EPOCH_STEP: see the upper bits.
        theirs, ours = hello.start_epoch // REBUILD_EPOCH_STEP, self._head.epoch // REBUILD_EPOCH_STEP
        return self._head.rebuilt and theirs < ours

    def know(self, hello: Hello) -> KnownServer | None:
        """Add a new web server to the cluster and return its record to save, or None if it is not new."""
        if hello.server in self.by_id:
            return None
        place = full_place(hello.place, hello.pages_endpoint)
        known = KnownServer(
            self._last_number + 1, hello.server, hello.name, place=place, is_accounted_for=not hello.pages
        )
        self._register(known)
        return known

    def named(self, name: str, number: int) -> Server | DwsError:
        """Find a web server by name. A nonzero `number` selects among servers with the same name."""
        same = [
            server
            for server in self.by_id.values()
            if server.name == name and (not number or server.number == number)
        ]
        if len(same) == 1:
            return same[0]
        if not same:
            known = ", ".join(sorted(server.name for server in self.by_id.values())) or "none"
            return Refused(f"no server {name}{f' with number {number}' if number else ''}; known: {known}")
        numbers = ", ".join(f"{server.number} ({server.state})" for server in same)
        return Refused(f"several servers are named {name}: specify one of the numbers {numbers}")

    def forget(self, server: Server) -> None:
        """Remove a server from the cluster. Its number stays reserved, since other state may refer to it."""
        del self.by_id[server.id]
        self._vouching.discard(server.id)
        self._watcher.forget(server.id)
        server.leave()
        self.table += 1

    def follows(self, hello: Hello) -> bool:
        """Return True if a web server's registration request names the current run of this balancer. Any
        other request must not register it: the request may be delayed, and the server may have seen a newer
        catalog."""
        return (hello.start_epoch, hello.start_nonce) == (self._head.epoch, self._head.nonce)

    def join(self, server: Server, hello: Hello, now: float) -> bool:
        """Register a web server as a cluster member. Return True if it restarted or changed endpoints."""
        if server.id in self._vouching:
            self._vouching.clear()
        if len(self.by_number) >= self.copies:
            self._starting_until = min(self._starting_until, now + _FURTHER_SERVERS_S)
        fresh = hello.incarnation != server.incarnation
        moved = not server.is_at(hello)
        if fresh or moved or (hello.name, hello.http_endpoint) != (server.name, server.http_endpoint):
            self.table += 1
        place = server.place
        server.join(hello, now)
        if server.place != place:
            self._domains = None
        self._watcher.join(server.id, hello.incarnation, now)
        return fresh or moved

    def _register(self, known: KnownServer) -> Server:
        server = Server(known.number, known.server, known.name, place=known.place, draining=known.draining)
        server.is_accounted_for = known.is_accounted_for
        self.in_catalog[known.number] = known.name, known.place
        self._domains = None
        self._last_number = max(self._last_number, known.number)
        self.by_number[known.number] = server
        self.by_id[known.server] = server
        return server

    def beat(
        self, peer: bytes, incarnation: int, sequence: int, now: float
    ) -> tuple[Server | None, list[Server]]:
        """Handle a heartbeat. Return its server (None to ignore it) and the servers whose state changed."""
        server = self.by_id.get(peer)
        if server is None or not server.incarnation:
            self._counters["stranger"] += 1
            return None, []
        if incarnation != server.incarnation:
            self._counters["other-incarnation"] += 1
            is_duplicate = incarnation < server.incarnation and now - server.joined_at > _DUPLICATE_AFTER_S
            if not is_duplicate or server.contested:
                return None, []
            server.contest()
            return None, [server]
        return server, self._apply_verdicts(self._watcher.beat(peer, incarnation, sequence, now))

    def link_down(self, number: int, now: float) -> list[Server]:
        return self._apply_verdicts(self._watcher.down(self.by_number[number].id, now))

    def link_up(self, number: int) -> None:
        self._watcher.up(self.by_number[number].id)

    def poll(self, now: float) -> list[Server]:
        return self._apply_verdicts(self._watcher.poll(now))

    def silence_s(self, server: Server, now: float) -> float:
        heard_at = self._watcher.heard_at(server.id)
        return now - heard_at if heard_at is not None else 0.0

    def _apply_verdicts(self, changes: list[tuple[bytes, str]]) -> list[Server]:
        changed = []
        for peer, state in changes:
            server = self.by_id[peer]
            server.set_liveness(state)
            changed.append(server)
        return changed


def _names_of(servers: list[Server]) -> str:
    """Return the first few server names, sorted, for use in a message."""
    names = sorted(server.name for server in servers)
    more = len(names) - _NAMED_MAX
    return ", ".join(names[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


class RejectedHellos:
    """A size-limited list of the servers whose registration (Hello) was rejected, for status reports."""

    def __init__(self) -> None:
        self._last: dict[bytes, tuple[RefusedServer, float]] = {}  # id → (refusal, time), oldest first

    def refused(self, hello: Hello, why: DwsError, now: float) -> None:
        self._last.pop(hello.server, None)
        if len(self._last) == REFUSED_MAX:
            del self._last[next(iter(self._last))]
        refusal = RefusedServer(hello.name, hello.pages, why.code, str(why)[:TEXT_MAX], age_s=0.0)
        self._last[hello.server] = refusal, now

    def accepted(self, server: bytes) -> None:
        self._last.pop(server, None)

    def recent(self, now: float) -> list[RefusedServer]:
        """Return the recently rejected servers, newest first."""
        newest_first = reversed(self._last.values())
        return [replace(refusal, age_s=now - at) for refusal, at in newest_first if now - at < _GONE_S]
