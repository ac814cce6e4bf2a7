"""One web server as the balancer sees it: what is the matter with it, and what it is good for meanwhile.

What lives here: the facts of a server, the table of what they allow, and all code that
changes them. What must not: how they are found out (membership.py, health.py, sync.py),
and which is chosen among the servers that may be (policy.py, placement.py).

A server is *joining* from the moment it is known until the picture of its copies is that
of its disk; then it is what the watcher says: alive, suspect or dead. One that beats and
is not well is suspect too; one that an operator wants emptied is draining.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from dws.messages import ALIVE, CONTESTED, DEAD, DRAINING, JOINING, SUSPECT, Hello, ServerRef
from dws.places import whole_place
from patterns.errors import LocalError

#: Its pages can be read, by clients and by servers that copy them.
LIVE: Final = "live"
#: It is asked before others that are live.
SURE: Final = "sure"
#: It goes on with the batches that it was chosen for.
STAYS: Final = "stays"
#: New pages go there, and a copy too many may go from there.
TAKES: Final = "takes"
#: Its copies are some of those that a page is to have.
COUNTS: Final = "counts"
USES: Final = frozenset({LIVE, SURE, STAYS, TAKES, COUNTS})


class Matter(Struct, frozen=True):
    """Something that may be the matter with a server, and what it is good for all the same."""

    of: "Callable[[Server], bool]"
    state: str
    uses: frozenset[str]


#: A server is good for what all that is the matter with it allows, and its state has the name that the first
#: of it gives. With nothing the matter it is alive, and good for everything.
MATTERS: Final = (
    Matter(lambda server: server.contested, CONTESTED, frozenset({LIVE, SURE, COUNTS})),
    Matter(lambda server: server.heard == DEAD, DEAD, frozenset()),
    Matter(lambda server: not server.synced, JOINING, frozenset()),
    Matter(lambda server: server.heard == SUSPECT, SUSPECT, frozenset({LIVE, STAYS, COUNTS})),
    Matter(lambda server: bool(server.unhealthy), SUSPECT, frozenset({LIVE, STAYS, COUNTS})),
    Matter(lambda server: server.long_unhealthy, SUSPECT, frozenset({LIVE, STAYS})),
    Matter(lambda server: server.draining, DRAINING, frozenset({LIVE, SURE, STAYS})),
)
_HISTORY: Final = 32


class Server(Struct, eq=False):
    """Fields are changed by its own methods alone."""

    number: int
    id: bytes
    name: str
    incarnation: int = 0
    pages_endpoint: str = ""
    jobs_endpoint: str = ""
    http_endpoint: str = ""
    level: int = 0
    place: str = ""
    """Its whole place; empty if neither the catalog nor a hello has told it."""
    joined_at: float = 0.0

    # Facts.
    heard: str = DEAD
    synced: bool = False
    compared: bool = False
    """It was synced in this epoch: the picture shows what it had."""
    contested: bool = False
    draining: bool = False
    paused_until: float = 0.0
    """Until then an operator expects it to be away now and then."""
    unhealthy: str = ""
    """Why it is suspect though it beats."""
    unhealthy_since: float = 0.0
    long_unhealthy: bool = False
    disk_full: bool = False
    """That changes no state: it has no bytes free, so it gets no new pages, and serves those it has."""

    # What follows from them, by MATTERS.
    state: str = DEAD
    live: bool = False
    sure: bool = False
    stays: bool = False
    takes: bool = False
    counts: bool = False

    history: deque[str] = field(default_factory=lambda: deque(maxlen=_HISTORY))

    def is_at(self, hello: Hello) -> bool:
        """Whether it is reached where it was."""
        return (hello.pages_endpoint, hello.jobs_endpoint) == (self.pages_endpoint, self.jobs_endpoint)

    # -- what happens to it ------------------------------------------------------------------

    def join(self, hello: Hello, now: float) -> None:
        """It follows this start of the balancer, perhaps in a new life."""
        if hello.incarnation != self.incarnation:
            self.synced = self.contested = False
            self.unhealthy = ""
            self.long_unhealthy = False
        self.name = hello.name
        self.incarnation = hello.incarnation
        self.pages_endpoint = hello.pages_endpoint
        self.jobs_endpoint = hello.jobs_endpoint
        self.http_endpoint = hello.http_endpoint
        self.level = hello.level
        self.place = whole_place(hello.place, hello.pages_endpoint)
        self.joined_at = now
        self.heard = ALIVE
        self._settle("joined")

    def hear(self, heard: str) -> None:
        """The watcher's verdict: alive, suspect or dead."""
        self.heard = heard
        if heard == DEAD:
            # Whatever it does meanwhile, it says hello and is compared before it counts again.
            self.synced = False
        self._settle(f"heard of as {heard}")

    def sync(self, synced: bool) -> None:
        """Whether the picture of its copies is that of its disk."""
        if synced and self.heard == DEAD:
            raise LocalError(f"{self.name} is dead, and in sync", self.history)
        self.synced = synced
        self.compared = self.compared or synced
        self._settle("in sync" if synced else "out of sync")

    def contest(self) -> None:
        """Two processes have its identity."""
        self.contested = True
        self._settle("contested")

    def set_health(self, why: str, now: float) -> bool:
        """What is wrong with it though it beats; empty: nothing. True if that began or ended."""
        changed = bool(why) != bool(self.unhealthy)
        self.unhealthy = why
        if changed:
            self.unhealthy_since = now
            self.long_unhealthy = False
            self._settle(f"unhealthy: {why}" if why else "is well")
        return changed

    def fill_up(self, disk_full: bool) -> bool:
        """Whether its disk is full. True if that changed."""
        changed, self.disk_full = disk_full != self.disk_full, disk_full
        return changed

    def expire(self, long_s: float, now: float) -> None:
        """Time passes: after long_s the copies of an unhealthy server count no more."""
        for_long = bool(self.unhealthy) and now - self.unhealthy_since >= long_s
        if for_long != self.long_unhealthy:
            self.long_unhealthy = for_long
            self._settle("is long unhealthy")

    def drain(self, draining: bool) -> None:
        self.draining = draining
        self._settle("to be emptied" if draining else "to be filled")

    def pause(self, until: float) -> None:
        """It may be away until then. That changes nothing of what it is good for while it is there."""
        self.paused_until = until

    def paused_s(self, now: float) -> float:
        """What is left of a pause."""
        return max(0.0, self.paused_until - now)

    def end_membership(self) -> None:
        """It is counted on no more, as before its hello."""
        self.incarnation = 0
        self.heard, self.synced = ALIVE, False
        self._settle("to be left alone")

    def leave(self) -> None:
        """It is known no more. It may have come back while that was decided."""
        self.incarnation = 0
        self.heard, self.synced = DEAD, False
        self._settle("forgotten")

    def _settle(self, event: str) -> None:
        self.history.append(event)
        matters = [matter for matter in MATTERS if matter.of(self)]
        self.state = matters[0].state if matters else ALIVE
        uses = USES.intersection(*(matter.uses for matter in matters))
        self.live = LIVE in uses
        self.sure = SURE in uses
        self.stays = STAYS in uses
        self.takes = TAKES in uses
        self.counts = COUNTS in uses

    def ref(self) -> ServerRef:
        """As others are told of it."""
        return ServerRef(
            self.number, self.name, self.pages_endpoint, self.incarnation, self.http_endpoint, self.level,
            self.place,
        )  # fmt: skip
