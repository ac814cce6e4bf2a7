"""Handles the operator commands drain, pause, resume and forget for a web server.

A draining server still serves reads, but gets no new pages and its replicas do not count, so repair copies
all its data elsewhere. A paused server may be offline without triggering repair. A forgotten server is
removed from the cluster for good, and its replicas are unlisted. Each command is saved to disk before the
reply, except a pause, which ends when the balancer restarts.
"""

from collections.abc import Callable, Collection
from functools import partial

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.members.membership import Members
from dws.balancer.members.server import Server
from dws.balancer.replication.under_replicated import ReplicaCounts
from dws.balancer.requests.batch import Batch
from dws.balancer.requests.placement import Placement
from dws.catalog.catalog import Catalog
from dws.errors import DwsError, Refused, TooFewServers
from dws.protocol.capacity import drain_obstacle
from dws.protocol.effects import Answer, Effects, Log
from dws.protocol.messages import (
    DEAD,
    DRAINING,
    ClusterStatus,
    Drain,
    Error,
    Forget,
    Maintained,
    Pause,
    Resume,
)
from dws.stores.interface import Decision, KnownServer

Request = Drain | Pause | Resume | Forget
_Done = Callable[[int, float], Effects]


class Maintenance:
    """Executes an operator's drain, pause, resume and forget commands for web servers.

    `open_batches` is a live view of the uncommitted writes. `changed` is called when a server's drain starts
    or ends, and `forgotten` when a server has been removed from the replica lists of all pages.
    """

    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        replicas: ReplicaCounts,
        decisions: CommitQueue,
        placement: Placement,
        open_batches: Collection[Batch],
        changed: Callable[[Server, float], Effects],
        forgotten: Callable[[int], None],
        status: Callable[[float], ClusterStatus],
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._replicas = replicas
        self._decisions = decisions
        self._placement = placement
        self._open_batches = open_batches
        self._changed = changed
        self._on_forgotten = forgotten
        self._status = status
        self._last_decision = 0

    def asked(self, token: int, request: Request, now: float) -> Effects:
        server = self._members.named(request.server, request.number)
        if isinstance(server, DwsError):
            return [Answer(token, Error.of(server))]
        refusal = self._refusal(server, request, now)
        if refusal is not None:
            return [Answer(token, Error.of(refusal))]
        if isinstance(request, Forget):
            return self._decide(None, server.number, partial(self._forget, token, server))
        if isinstance(request, Pause):
            # Not saved to disk: a restarted balancer waits for servers to reconnect before it repairs anyway.
            server.pause(now + request.for_s)
            text = f"{server.name} is paused for {request.for_s:g} s: going offline will not trigger repair"
            return [Log("info", text), Answer(token, self._maintained(server, now))]
        draining = isinstance(request, Drain)
        if not draining:
            server.pause(0.0)
        if server.draining == draining:
            return [Answer(token, self._maintained(server, now))]
        return self._record(server, draining, partial(self._drain, token, server, draining))

    def record_place(self, server: Server) -> Effects:
        """Save a web server's name and location, so that a restarted balancer knows them while it is down."""
        is_known = self._members.in_catalog[server.number] == (server.name, server.place)
        # Saving during a drain or forget write would undo that write, so wait for the next Hello.
        if is_known or self._last_decision > self._decisions.durable:
            return []
        log = Log("info", f"{server.name} is located in {server.place}")
        return self._record(server, server.draining, lambda number, now: [log])

    def account_for(self, server: Server) -> Effects:
        """Save that the catalog lacks none of a server's pages. Do nothing during another such write."""
        if self._last_decision > self._decisions.durable:
            return []
        server.is_accounted_for = True
        return self._record(server, server.draining, lambda number, now: [])

    def _record(self, server: Server, draining: bool, done: _Done) -> Effects:
        self._members.in_catalog[server.number] = server.name, server.place
        known = KnownServer(
            server.number, server.id, server.name, draining, server.place, server.is_accounted_for
        )
        return self._decide(known, 0, done)

    def _decide(self, server: KnownServer | None, forget: int, done: _Done) -> Effects:
        decision = Decision(0, bytes(16), 0, [], [], 0.0, server, forget)
        self._last_decision, effects = self._decisions.submit(decision, done)
        return effects

    def _refusal(self, server: Server, request: Request, now: float) -> DwsError | None:
        if isinstance(request, Drain) and not server.draining:
            others = [
                each
                for each in self._members.by_id.values()
                if each is not server and each.live and not each.draining
            ]
            if len(others) < self._members.copies:
                return TooFewServers(
                    f"{self._members.copies} copies need {self._members.copies} live servers, but only"
                    f" {len(others)} would remain without {server.name}; start another server first"
                )
            status = self._status(now)
            staying = [it for it in status.servers if it.number != server.number]
            text = drain_obstacle(status, staying, status.copies, fewer_copies=request.fewer_copies)
            if text and server.live:
                return Refused(f"cannot drain {server.name}: {text}")
        if isinstance(request, Forget):
            return self._refusal_to_forget(server, request)
        return None

    def _refusal_to_forget(self, server: Server, request: Forget) -> DwsError | None:
        if server.liveness != DEAD:
            return Refused(f"{server.name} is {server.state}: stop it first, and wait for its state `dead`")
        if request.force:
            return None
        joining = self._members.still_to_sync()
        last = sum(
            group.pages
            for (_, holders), group in self._catalog.groups.items()
            # A server that has not been in sync since the balancer started may hold any page.
            if not self._replicas.live(holders) and (server.number in holders or not server.compared)
        )
        if not last:
            return None
        which = "; other servers are still syncing" if joining else ""
        return Refused(
            f"{last:,} files have no live copy, and {server.name} may have one{which}. Bring it back, or"
            f" forget it with --force and accept the loss of these files"
        )

    def _drain(self, token: int, server: Server, draining: bool, number: int, now: float) -> Effects:
        server.drain(draining)
        effects = self._changed(server, now)
        what = "is being drained" if draining else "is no longer being drained"
        return [*effects, Log("info", f"{server.name} {what}"), Answer(token, self._maintained(server, now))]

    def _forget(self, token: int, server: Server, number: int, now: float) -> Effects:
        if self._members.by_id.get(server.id) is not server:
            return [Answer(token, self._maintained(server, now))]  # duplicate request
        self._members.forget(server)
        self._catalog.forget(server.number)
        # Open writes and jobs may still name the server, which from now on holds nothing.
        self._catalog.add_server(server.number)
        self._on_forgotten(server.number)
        answer = Answer(token, Maintained(server.number, server.name, "forgotten", False, 0, 0))
        return [Log("info", f"{server.name} is forgotten"), answer, *self._changed(server, now)]

    def _maintained(self, server: Server, now: float) -> Maintained:
        state = DRAINING if server.draining and server.live else server.state
        to_move, paused_s = self.to_move(server), server.paused_s(now)
        return Maintained(server.number, server.name, state, server.draining, *to_move, paused_s)

    def to_move(self, server: Server) -> tuple[int, int]:
        """Return (pages, bytes) that would be under-replicated if this draining server stopped now."""
        if not server.draining:
            return 0, 0
        pages, size_bytes = self._replicas.on_server(server.number)
        found = self._replicas.found
        open_pages, open_bytes = self._placement.undecided_on(server.number, self._open_batches, found)
        return pages + open_pages, size_bytes + open_bytes
