"""A balancer that does not lead: it knows what the leader knows, as far as it can without deciding anything.

What lives here: the catalog as the shared log has it, and the picture of what web servers hold, by their own
word. What must not: any decision or order; which balancer leads (succession.py).

A server's hello is left unanswered until this balancer leads: then it is answered at once. The picture may be
a moment old; the server's changes since are asked for before its copies count (sync.py).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from dws.balancer.catalog import Catalog
from dws.balancer.effects import Ask, Connect
from dws.balancer.events import (
    Answered,
    Beaten,
    ClientAsked,
    Decided,
    Event,
    ServerAsked,
    Tick,
    Unanswered,
)
from dws.balancer.server import Server
from dws.balancer.sync import Reading, Summing, Sync
from dws.config import Config
from dws.effects import Answer, Effects, Purpose
from dws.errors import TryAgain
from dws.limits import SERVERS_MAX
from dws.messages import Changes, ChangesAre, Error, Hello, Locate, ManifestPage, SumsAre
from dws.stores.interface import CatalogHead, Decision, KnownServer

_TICK_S: Final = 0.1
_ANSWER_S: Final = 2.0
#: A server whose last heartbeat is older is not heard.
_HEARD_S: Final = 1.0
#: Pages taken out of the picture of a forgotten server at a time.
_FORGET_PAGES: Final = 10_000


class Warm(Struct):
    """What a balancer begins with that stood by before: its catalog, and what its pictures show: server
    number → (incarnation, change number)."""

    catalog: Catalog
    shown: dict[int, tuple[int, int]]


class Newer(Purpose, frozen=True):
    """What Changes are for: the picture of a server that has told of newer ones."""

    server: int


class Standby:
    """head, records: of the own catalog, as it was opened."""

    def __init__(self, head: CatalogHead, records: Iterable[Any], config: Config, now: float) -> None:
        self.counters: Counter[str] = Counter()
        self.counted_elsewhere: Mapping[str, Mapping[str, int]] = {}
        self.catalog = Catalog(records)
        self._sync = Sync(self.catalog, config)
        self._by_id: dict[bytes, Server] = {}
        self._by_number: dict[int, Server] = {}
        self._held: dict[bytes, ServerAsked] = {}
        """Server → its last hello, which awaits an answer."""
        self._asking: set[int] = set()
        self._heard_at: dict[int, float] = {}
        """Server → when its last heartbeat came."""
        self._next_tick = now
        for known in head.servers:
            self._know(known)
        self._handlers: dict[type[Any], Callable[[Any, float], Effects]] = {
            ClientAsked: lambda event, now: [Answer(event.token, not_leading())],
            ServerAsked: self._server_asked,
            Beaten: self._beaten,
            Answered: lambda event, now: self._asked(event.tag, event.message, now),
            Unanswered: lambda event, now: self._asked(event.tag, None, now),
            Decided: self._decided,
            Tick: self._tick,
        }

    def handle(self, event: Event | Decided, now: float) -> Effects:
        handler = self._handlers.get(type(event))
        return handler(event, now) if handler else []

    def wake_at(self) -> float:
        return self._next_tick

    def locate(self, request: Locate, now: float) -> Error:
        return not_leading()

    def warm(self) -> Warm:
        """What this balancer begins to lead with."""
        numbers = {number: self._sync.applied(number) for number in self._by_number}
        return Warm(
            self.catalog,
            {
                each: (self._by_number[each].incarnation, shown)
                for each, shown in numbers.items()
                if shown >= 0
            },
        )

    def held(self) -> list[ServerAsked]:
        """Hellos that await an answer; the caller owes it."""
        held, self._held = list(self._held.values()), {}
        return held

    def hears(self, now: float) -> int:
        """How many web servers send heartbeats."""
        return sum(now - at < _HEARD_S for at in self._heard_at.values())

    # -- the log --------------------------------------------------------------------------------

    def _decided(self, event: Decided, now: float) -> Effects:
        for decision in event.decisions:
            self._follow(decision, now)
        return []

    def _follow(self, decision: Decision, now: float) -> None:
        pictures = [
            (number, picture.strays) for number, picture in self.catalog.pictures.items() if picture.strays
        ]
        for record in decision.puts:
            if self.catalog.visible(record.name) == (record.version, record.digest):
                self.catalog.renew(record)
                continue
            page = record.name, record.version
            self.catalog.show(record, [number for number, strays in pictures if page in strays], now)
        for name in decision.removes:
            self.catalog.hide(name, now)
        if decision.server is not None:
            self._know(decision.server)
        forgotten = self._by_number.pop(decision.forget, None)
        if forgotten is not None:
            del self._by_id[forgotten.id]
            self._heard_at.pop(forgotten.number, None)
            self._sync.stop(forgotten.number)
            while not self.catalog.forget(forgotten.number, _FORGET_PAGES):
                pass

    def _know(self, known: KnownServer) -> None:
        if known.server not in self._by_id:
            server = Server(known.number, known.server, known.name)
            self._by_id[known.server] = self._by_number[known.number] = server
            self.catalog.add_server(known.number)
            self._sync.add_server(known.number)

    # -- what web servers tell ---------------------------------------------------------------------

    def _server_asked(self, event: ServerAsked, now: float) -> Effects:
        hello = event.message
        if not isinstance(hello, Hello) or (
            hello.server not in self._held and len(self._held) >= SERVERS_MAX
        ):
            return [Answer(event.token, not_leading())]
        effects: Effects = []
        before = self._held.pop(hello.server, None)
        if before is not None:
            # Its sender does not wait for it any more.
            effects.append(Answer(before.token, not_leading()))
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
        effects = self._sync.beat(server, event.beat.number, event.beat.sums_digest, now)
        return effects + self._ask_newer(server, event.beat.number)

    def _ask_newer(self, server: Server, number: int) -> Effects:
        shown = self._sync.applied(server.number)
        if not 0 <= shown < number or server.number in self._asking:
            return []
        self._asking.add(server.number)
        return [Ask(server.number, Changes(server.incarnation, shown), Newer(server.number), _ANSWER_S)]

    def _asked(self, purpose: Any, answer: Any, now: float) -> Effects:
        server = self._by_number.get(purpose.server)
        if isinstance(purpose, Newer):
            self._asking.discard(purpose.server)
        if server is None:
            return []
        match purpose:
            case Newer() if isinstance(answer, ChangesAre) and answer.changes:
                self._sync.stored(server.number, server.incarnation, answer.changes, now)
                return self._ask_newer(server, answer.number)
            case Newer():
                return []  # if the server no longer remembers them, its beats bring about a comparison
            case Summing() if isinstance(answer, SumsAre):
                return self._sync.sums(server.number, purpose.comparison, answer)
            case Reading() if isinstance(answer, ManifestPage):
                return self._sync.page(server.number, purpose.comparison, answer, now)[0]
            case _:
                self._sync.unanswered(server.number, purpose.comparison, now)
                return []

    def _tick(self, event: Tick, now: float) -> Effects:
        self._next_tick = now + _TICK_S
        return [effect for server in self._by_number.values() for effect in self._sync.retry(server, now)]

    def check(self) -> None:
        self._sync.check()
        assert set(self._by_number) <= set(self.catalog.pictures)
        assert len(self._by_id) == len(self._by_number)


def not_leading() -> Error:
    """What is said where no leader is known."""
    return Error(TryAgain.code, "this balancer does not lead", 0.1, leader="")
