"""The state machine of a standby balancer, which keeps an up-to-date copy of the leader's catalog.

It reads catalog changes from the log in etcd and page lists from the web servers, but changes nothing and
issues no jobs. A web server's registration request is held, and answered once this balancer becomes the
leader. The page lists may lag, so a new leader fetches recent changes before it counts replicas.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from dws.balancer.core.events import (
    Answered,
    Ask,
    Beaten,
    ClientAsked,
    Connect,
    DecisionsApplied,
    Event,
    ServerAsked,
    Tick,
    Unanswered,
)
from dws.balancer.ha.followers import SumComparison
from dws.balancer.members.anti_entropy import AntiEntropy, Catching, Reading, Summing
from dws.balancer.members.server import Server
from dws.catalog.catalog import Catalog
from dws.errors import TryAgain
from dws.protocol.config import Config
from dws.protocol.effects import Answer, Effects, Purpose
from dws.protocol.limits import SERVERS_MAX
from dws.protocol.messages import Changes, ChangesAre, Error, Hello, Locate, ManifestPage, SumsAre
from dws.stores.interface import CatalogHead, Decision, KnownServer

_TICK_S: Final = 0.25
_TIMEOUT_S: Final = 2.0
#: A server counts as reachable for this long after its last heartbeat.
_HEARD_S: Final = 1.0
#: The page list of a server that has been silent for this long is no longer waited for.
_SILENT_S: Final = 10.0
#: An estimate, not a measurement, of how many records of the page lists can be read during a failover.
_UNREAD_MAX: Final = 50_000


class RecentChanges(Purpose, frozen=True):
    """Identifies a request for the pages that a web server has recently stored or deleted."""

    server: int


class Standby:
    """The state machine of a standby balancer. When it becomes the leader, a Balancer takes over `catalog`.
    """

    def __init__(self, head: CatalogHead, catalog: Catalog, config: Config, now: float) -> None:
        self.counters: Counter[str] = Counter()
        self.catalog = catalog
        self.comparison = SumComparison(head.decision, catalog.totals.entries_sum)
        self._sync = AntiEntropy(self.catalog, config)
        self._by_id: dict[bytes, Server] = {}
        self._by_number: dict[int, Server] = {}
        self._held: dict[bytes, ServerAsked] = {}
        """Web server id → its latest registration request, which waits until this balancer leads."""
        self._asking: set[int] = set()
        self._heard_at: dict[int, float] = {}
        """Server number → the time of its last heartbeat."""
        self._reported_pages: dict[int, int] = {}
        self._next_tick = now
        for known in head.servers:
            self._know(known)
        self._handlers: dict[type[Any], Callable[[Any, float], Effects]] = {
            ClientAsked: lambda event, now: [Answer(event.token, not_leading())],
            ServerAsked: self._server_asked,
            Beaten: self._beaten,
            Answered: lambda event, now: self._dispatch_reply(event.tag, event.message, now),
            Unanswered: lambda event, now: self._dispatch_reply(event.tag, None, now),
            DecisionsApplied: self._decided,
            Tick: self._tick,
        }

    def handle(self, event: Event | DecisionsApplied, now: float) -> Effects:
        handler = self._handlers.get(type(event))
        return handler(event, now) if handler else []

    def wake_at(self) -> float:
        return self._next_tick

    def locate(self, request: Locate, now: float) -> Error:
        return not_leading()

    def held(self) -> list[ServerAsked]:
        """Pop the web server registrations that a standby answers only once it leads. The caller must reply.
        """
        held, self._held = list(self._held.values()), {}
        return held

    def hears(self, now: float) -> int:
        """Return the number of web servers whose heartbeats are arriving."""
        return sum(now - at < _HEARD_S for at in self._heard_at.values())

    def is_preparing(self, now: float) -> bool:
        """Return True if this standby has yet to read a large part of the web servers' page lists.

        This happens after a migration. As the leader, it would not know which servers hold those pages.
        """
        counts = {number: inventory.count for number, inventory in self.catalog.inventories.items()}
        if heard := [number for number, at in self._heard_at.items() if now - at < _SILENT_S]:
            return sum(max(0, self._reported_pages[it] - counts[it]) for it in heard) > _UNREAD_MAX
        return len(self.catalog.pages) - sum(counts.values()) > _UNREAD_MAX

    def _decided(self, event: DecisionsApplied, now: float) -> Effects:
        return [effect for decision in event.decisions for effect in self._follow(decision, now)]

    def _follow(self, decision: Decision, now: float) -> Effects:
        self.catalog.apply(decision, self.catalog.inventories, now)
        self.comparison.applied(decision.number, self.catalog.totals.entries_sum)
        if decision.server is not None:
            self._know(decision.server)
        forgotten = self._by_number.pop(decision.forget, None)
        return [] if forgotten is None else self._forget(forgotten)

    def _forget(self, server: Server) -> Effects:
        del self._by_id[server.id]
        self._heard_at.pop(server.number, None)
        self._reported_pages.pop(server.number, None)
        self._sync.stop(server.number)
        self.catalog.forget(server.number)
        # A new leader replays pending registrations, which would add the forgotten server again.
        return self._release(server.id)

    def _release(self, server_id: bytes) -> Effects:
        """Reject the registration that a web server has pending at this standby, if there is one."""
        held = self._held.pop(server_id, None)
        return [] if held is None else [Answer(held.token, not_leading())]

    def _know(self, known: KnownServer) -> None:
        if known.server not in self._by_id:
            server = Server(known.number, known.server, known.name)
            self._by_id[known.server] = self._by_number[known.number] = server
            self.catalog.add_server(known.number)
            self._sync.add_server(known.number)

    def _server_asked(self, event: ServerAsked, now: float) -> Effects:
        hello = event.message
        if not isinstance(hello, Hello) or (
            hello.server not in self._held and len(self._held) >= SERVERS_MAX
        ):
            return [Answer(event.token, not_leading())]
        # The server is no longer waiting for the reply to its previous Hello.
        effects = self._release(hello.server)
        self._held[hello.server] = event
        server = self._by_id.get(hello.server)
        if server is not None and (hello.incarnation != server.incarnation or not server.is_at(hello)):
            server.join(hello, now)
            effects.append(Connect(server.number, hello.pages_endpoint, hello.jobs_endpoint))
            effects += self._sync.begin(server)
        return effects

    def _beaten(self, event: Beaten, now: float) -> Effects:
        server = self._by_id.get(event.peer)
        if server is None or not server.incarnation or server.incarnation != event.incarnation:
            return []
        self._heard_at[server.number] = now
        self._reported_pages[server.number] = event.beat.pages
        effects = self._sync.beat(server, event.beat.number, event.beat.sums_digest, now)
        return effects + self._ask_newer(server, event.beat.number)

    def _ask_newer(self, server: Server, number: int) -> Effects:
        shown = self._sync.followed(server.number)
        if not 0 <= shown < number or server.number in self._asking:
            return []
        self._asking.add(server.number)
        request = Changes(server.incarnation, shown)
        return [Ask(server.number, request, RecentChanges(server.number), _TIMEOUT_S)]

    def _dispatch_reply(self, purpose: Any, answer: Any, now: float) -> Effects:
        server = self._by_number.get(purpose.server)
        if isinstance(purpose, RecentChanges):
            self._asking.discard(purpose.server)
        if server is None:
            return []
        match purpose:
            case RecentChanges() if isinstance(answer, ChangesAre) and answer.changes:
                self._sync.follow(server, answer.changes, now)
                return self._ask_newer(server, answer.number)
            case RecentChanges():
                return []  # if the server no longer has the changes, its heartbeats trigger a full comparison
            case Catching() if isinstance(answer, ChangesAre):
                return self._sync.caught_up(server.number, purpose.comparison, answer, now)[0]
            case Summing() if isinstance(answer, SumsAre):
                return self._sync.sums(server.number, purpose.comparison, answer)
            case Reading() if isinstance(answer, ManifestPage):
                return self._sync.page(server.number, purpose.comparison, answer, now)[0]
            case Reading() if answer is None:
                return self._sync.timed_out(purpose)
            case _:
                self._sync.unanswered(server.number, purpose.comparison, now)
                return []

    def _tick(self, event: Tick, now: float) -> Effects:
        self._next_tick = now + _TICK_S
        self.catalog.tidy()
        return [effect for server in self._by_number.values() for effect in self._sync.retry(server, now)]

    def check(self) -> None:
        self._sync.check()
        assert set(self._by_number) <= set(self.catalog.inventories)
        assert len(self._by_id) == len(self._by_number)


def not_leading() -> Error:
    """Return the error for a balancer that is not the leader and does not know which one is."""
    return Error(TryAgain.code, "this balancer is not the leader", 0.1, leader="")
