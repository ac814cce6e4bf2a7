"""Which processes of apps there are, and which of them get requests.

What lives here: what a process says of itself, whose a prefix is where two apps want it, and drains. What
must not: requests to apps, which never pass here (dws/http/apps.py spreads them).

Nothing of it is kept on disk: each process says hello once a second, to every balancer, and says itself
that it is drained. So a balancer that starts has the whole picture within `SETTLED_S`, and one that stands by
has it when it takes the lead.
"""

from collections.abc import Iterable, Iterator
from heapq import nsmallest
from typing import Final

from dws.addresses import endpoint_fault
from dws.errors import BadRequest, NotFound, TryAgain
from dws.limits import APPS_MAX
from dws.messages import (
    ALIVE,
    DEAD,
    DRAINED,
    DRAINING,
    AppBeat,
    AppHello,
    AppRef,
    Apps,
    AppsAre,
    AppStatus,
    AppWelcome,
    Drain,
    Error,
    Maintained,
    Resume,
)
from dws.names import reserved_app_prefix, site_name_fault
from patterns.heartbeat import Watcher

#: Silence until a process is suspect, and until it is dead. HTTP processes notice sooner what they ask.
SUSPECT_S: Final = 2.0
DEAD_S: Final = 5.0
#: How long a dead one is shown.
SHOWN_S: Final = 60.0
#: After so long a balancer has heard of all that there are.
SETTLED_S: Final = 3.0
#: After so long all HTTP processes know that a process gets no more requests: they ask once a second.
TOLD_S: Final = 2.0

_IDLE: Final = AppBeat(0, 0, 0, 0, 0.0, [], 0.0)


class _Process:
    """text: why it gets no requests, if nobody wanted that. left_at: since when it gets none because somebody
    did."""

    __slots__ = ("beat", "beat_at", "hello", "left_at", "text")

    def __init__(self, hello: AppHello, now: float) -> None:
        self.hello = hello
        self.beat = _IDLE
        self.beat_at = now
        self.text = ""
        self.left_at: float | None = None

    @property
    def is_idle(self) -> bool:
        """Whether it has no request left, and gets none."""
        return self.left_at is not None and not self.beat.busy and self.beat_at >= self.left_at + TOLD_S


class AppRegistry:
    """table: a number that no other start of a balancer begins with, or HTTP processes would take what they
    heard of that one for news of this one."""

    def __init__(self, now: float, table: int) -> None:
        self.leads = False
        """Whether drains are asked for here. Where they are not, processes say what is drained."""
        self._settled_at = now + SETTLED_S
        self._processes: dict[bytes, _Process] = {}
        self._watcher = Watcher(SUSPECT_S, DEAD_S, DEAD_S)
        self._drained: set[str] = set()
        self._table = table
        self._has_changed = False

    # -- processes -----------------------------------------------------------------------------------

    def hello(self, hello: AppHello, now: float) -> AppWelcome | Error:
        known = self._processes.get(hello.peer)
        if known is None or known.hello != hello:
            if fault := _fault(hello):
                return Error(BadRequest.code, f"{hello.name[:200]}: {fault}")
            self._has_changed = True
            if known is not None:
                known.hello = hello
            elif len(self._processes) < APPS_MAX:
                known = self._processes[hello.peer] = _Process(hello, now)
            else:
                return AppWelcome(False, f"there are {APPS_MAX:,} processes of apps already")
        self._has_changed |= bool(self._watcher.join(hello.peer, 1, now))
        is_drained = hello.name in self._drained or (hello.draining and now < self._settled_at)
        return AppWelcome(is_drained, known.text)

    def beat(self, peer: bytes, incarnation: int, sequence: int, beat: AppBeat, now: float) -> None:
        self._has_changed |= bool(self._watcher.beat(peer, incarnation, sequence, now))
        if peer in self._processes:
            self._processes[peer].beat = beat
            self._processes[peer].beat_at = now

    def poll(self, now: float) -> None:
        """To be called a few times a second, after all heartbeats that wait were handed in."""
        self._has_changed |= bool(self._watcher.poll(now))
        for peer, process in list(self._processes.items()):
            # One that has ended in order is nobody's concern.
            if now - self._heard_at(peer) >= (DEAD_S if process.hello.ending else SHOWN_S):
                self._watcher.forget(peer)
                del self._processes[peer]
                self._has_changed = True
        self._look(now)

    def _look(self, now: float) -> None:
        """Find out which processes get requests. Not with each hello: thousands may come at once."""
        if not self._has_changed:
            return
        self._has_changed = False
        self._table += 1
        if not self.leads or now < self._settled_at:
            # One process that says so is enough: others may have started since.
            self._drained = {each.hello.name for each in self._live() if each.hello.draining}
        # One that died may be started again, and is drained still; one that was stopped has ended its drain.
        self._drained &= {each.hello.name for each in self._processes.values() if not each.hello.ending}
        owners: dict[str, AppHello] = {}
        # The oldest process keeps a prefix, whichever a balancer hears of first.
        for process in sorted(self._live(), key=lambda each: (each.hello.since, each.hello.peer)):
            hello = process.hello
            process.text = ""
            if self._is_leaving(hello):
                process.left_at = now if process.left_at is None else process.left_at
                continue
            process.left_at = None
            owner = owners.setdefault(hello.prefix, hello)
            if owner.app != hello.app:
                process.text = (
                    f"{hello.prefix} is served by {owner.app} ({owner.name}): drain that one, or choose"
                    " another prefix"
                )

    def _live(self) -> Iterator[_Process]:
        for peer, process in self._processes.items():
            if self._watcher.state(peer) != DEAD:
                yield process

    def _is_leaving(self, hello: AppHello) -> bool:
        """A process that was told to, or not to any more, says so in its next hello."""
        return hello.ending or hello.draining or hello.name in self._drained

    def _heard_at(self, peer: bytes) -> float:
        heard_at = self._watcher.heard_at(peer)
        assert heard_at is not None
        return heard_at

    # -- requests ------------------------------------------------------------------------------------

    def told(self, request: Apps, now: float, reservations: Iterable[str] = ()) -> AppsAre:
        """Return all live processes, since drained ones may have requests to finish, and reserved prefixes.

        reservations: the names of the pages that reserve prefixes.
        """
        reserved = [reserved_app_prefix(name) for name in nsmallest(APPS_MAX, reservations)]
        self._look(now)
        is_settled = now >= self._settled_at
        if request.table == self._table:
            return AppsAre(self._table, None, is_settled, reserved)
        refs = []
        for process in self._live():
            each = process.hello
            gets_none = bool(process.text) or self._is_leaving(each)
            refs.append(AppRef(each.prefix, each.app, each.name, each.endpoint, each.room, gets_none))
        return AppsAre(self._table, refs, is_settled, reserved)

    def maintain(self, request: Drain | Resume, now: float) -> Maintained | Error:
        """Drain an app's processes, by their name, or take that back."""
        named = [process for process in self._live() if process.hello.name == request.server]
        if not named:
            return Error(NotFound.code, f"there is no app named {request.server}")
        if now < self._settled_at:
            text = "the balancer has just started, and may not have heard of all processes of apps"
            return Error(TryAgain.code, text, self._settled_at - now)
        is_draining = isinstance(request, Drain)
        if is_draining:
            self._drained.add(request.server)
        else:
            self._drained.discard(request.server)
        self._has_changed = True
        busy = sum(process.beat.busy for process in named) if is_draining else 0
        return Maintained(0, request.server, DRAINING if is_draining else ALIVE, is_draining, busy, 0)

    def knows(self, name: str) -> bool:
        return any(process.hello.name == name for process in self._live())

    def status(self, now: float) -> list[AppStatus]:
        self._look(now)
        return [self._status(peer, process, now) for peer, process in self._processes.items()]

    def _status(self, peer: bytes, process: _Process, now: float) -> AppStatus:
        hello, beat = process.hello, process.beat
        is_leaving = self._is_leaving(hello)
        state = self._watcher.state(peer) or DEAD
        if is_leaving and state == ALIVE:
            state = DRAINED if process.is_idle else DRAINING
        return AppStatus(
            hello.name, hello.app, hello.prefix, hello.endpoint, state, is_leaving, hello.room,
            beat.busy, beat.served, beat.failed, beat.bytes_sent, beat.response_s, beat.response,
            beat.cpu_share, max(0.0, now - self._heard_at(peer)), process.text,
        )  # fmt: skip


def _fault(hello: AppHello) -> str | None:
    """What is wrong with what it announces; None if nothing is."""
    if hello.prefix != "/":
        if not hello.prefix.endswith("/"):
            return f"its prefix {hello.prefix[:200]!r} must end with '/'"
        if fault := site_name_fault(hello.prefix[:-1]):
            return f"its prefix {hello.prefix[:200]!r} {fault}"
    return endpoint_fault(hello.endpoint)
