"""What a client knows, and how it asks.

What lives here: the client's picture of the cluster, and the shape of an
operation. What must not: sockets and clocks (nodes/dispatcher.py runs operations),
what is read (download.py) or written (upload.py).

An operation is a machine: `start`, then `answered`, `unanswered` and `tick`,
each returning what to send, until `result` or `error` is set.
"""

from collections.abc import Iterable
from typing import Any, Final

from msgspec import Struct

from dws.client.lease import Lease
from dws.client.locations import Locations
from dws.errors import DwsError, TimedOut, Unreachable, from_code
from dws.limits import DIRECT_MAX_BYTES
from dws.messages import Because, Error, List, Listing, Located, ServerRef, Stat, Stated, Why
from dws.places import nearness
from patterns.line import Line

#: A balancer that did not answer for this long is asked again …
BALANCER_TIMEOUT_S: Final = 1.0
#: … and later by this if nothing was heard of it so far: to connect to a far host takes four round trips …
_FIRST_S: Final = 1.0
#: … and by this for each name in the question or the answer, which a slow line takes to bring it.
_NAME_S: Final = 0.003
#: A disk that has much to do says nothing for a while.
_DISK_PATIENCE_S: Final = 2.0
#: A server that failed us is avoided for this long; if it does so again soon after, for twice as long, up
#: to the second figure: others may reach it, and we may not.
_COMPLAINT_S: Final = 2.0
_COMPLAINT_MAX_S: Final = 60.0


class Send(Struct, gc=False):
    """To the balancer (server 0) or a server, by number. The answer or its absence comes with `tag`."""

    server: int
    message: Any
    tag: Any
    timeout_s: float
    data: Any = None


class _Complaint(Struct):
    until: float
    length_s: float


class Directory:
    """What one client knows of the cluster: epoch, servers, and which it complains about.

    max_stale_s: how old a page may be that is read; 0: what is read was visible after the read began.
    place: where the client is, as parse_place gives it.
    """

    def __init__(self, max_stale_s: float = 0.0, place: str = "") -> None:
        self.place = place
        self.locations = Locations(max_stale_s) if max_stale_s else None
        """None: each read asks the balancer."""
        self.lease: Lease | None = None
        """Of a process that holds one."""
        self.epoch = 0
        self.table = 0
        self.servers: dict[int, ServerRef] = {}
        self._complaints: dict[int, _Complaint] = {}
        self._lines: dict[int, Line] = {}
        self._lines_up: dict[int, Line] = {}

    def line(self, server: int) -> Line:
        """The way of pages from a server to this client."""
        line = self._lines.get(server)
        if line is None:
            line = self._lines[server] = Line()
        return line

    def line_up(self, server: int) -> Line:
        """The way of pages to a server, and to its disk."""
        line = self._lines_up.get(server)
        if line is None:
            line = self._lines_up[server] = Line(_DISK_PATIENCE_S)
        return line

    @property
    def is_near(self) -> bool:
        """Whether uploads have found a line so quick that a small page may as well be sent twice."""
        return any(line.piece_bytes >= DIRECT_MAX_BYTES for line in self._lines_up.values())

    def learn(self, located: Located) -> None:
        self.epoch = located.epoch
        if located.servers is not None:
            self.table = located.table
            # A balancer that has just started knows none: that must not end what others have under way.
            lines = [*self._lines.items(), *self._lines_up.items()]
            in_use = {number for number, line in lines if line.users}
            kept = [server for server in self.servers.values() if server.number in in_use]
            self.servers = {server.number: server for server in (*kept, *located.servers)}
            for locations in self._remembered() if self.place else ():
                locations.nearness = {s.number: nearness(s.place, self.place) for s in located.servers}

    def _remembered(self) -> list[Locations]:
        leased = self.lease.locations if self.lease is not None else None
        return [each for each in (self.locations, leased) if each is not None]

    def complain(self, server: int, now: float) -> None:
        last = self._complaints.get(server)
        if last is None or now >= last.until + _COMPLAINT_MAX_S:
            self._complaints[server] = _Complaint(now + _COMPLAINT_S, _COMPLAINT_S)
        elif now >= last.until:
            # What failed together, or was under way when the first complained, is one complaint.
            last.length_s = min(_COMPLAINT_MAX_S, 2 * last.length_s)
            last.until = now + last.length_s
        for locations in self._remembered():
            locations.failed(server)

    def changed(self, names: Iterable[str]) -> None:
        """This client has put or removed these pages, or has tried to."""
        if self.locations is not None:
            self.locations.forget(names)

    def told(self, request: Any, answer: Any) -> None:
        """An answer that may name versions: what is remembered of others is out of date."""
        if self.locations is None:
            return
        match request, answer:
            case Stat(names), Stated(pages):
                versions = [page.record.version if page is not None else 0 for page in pages]
                self.locations.saw(dict(zip(names, versions, strict=False)))
            case _, Listing(records):
                self.locations.saw({record.name: record.version for record in records})
            case Why(name), Because():
                self.locations.saw({name: answer.version})

    def avoid(self, now: float) -> list[int]:
        if not self._complaints:
            return []
        return [server for server, complaint in self._complaints.items() if complaint.until > now]

    def name(self, server: int) -> str:
        known = self.servers.get(server)
        return known.name if known else f"server {server}"


def timed_out(names: list[str], directory: Directory, servers: Iterable[int]) -> TimedOut:
    """The deadline passed while these pages were read; `servers` were asked and gave no answer."""
    others = f" and {len(names) - 1:,} more were" if len(names) > 1 else " was"
    silent = ", ".join(dict.fromkeys(map(directory.name, servers)))
    text = f"the deadline passed while {names[0] if names else 'the table of servers'}{others} read"
    return TimedOut(f"{text}: no answer from {silent}" if silent else text)


class Operation:
    """The base: one deadline, calls to the balancer that are repeated until it, one way to fail."""

    def __init__(self, directory: Directory, deadline: float) -> None:
        self.directory = directory
        self.deadline = deadline
        self.began = 0.0
        self.result: Any = None
        self.error: DwsError | None = None
        self.finished = False
        self._pause_until: float | None = None
        self._heard_balancer = True
        """False once the balancer left a request unanswered, until it answers one."""
        self._asked_balancer = False
        """Whether a request to it is on the way."""
        self._why_leaderless = ""
        """What a balancer said last, if it was that it does not lead and knows of none that does."""

    def start(self, now: float) -> list[Send]:
        raise NotImplementedError

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        raise NotImplementedError

    def unanswered(self, tag: Any, now: float) -> list[Send]:
        raise NotImplementedError

    def hoped_until(self, tag: Any) -> float:
        """Asked when a request's time is over: until when its answer may still come. It is no silence if the
        server brings other things."""
        return 0.0

    def let_go(self) -> None:
        """Called when nothing that is on the way is waited for any more."""

    def resume(self, now: float) -> list[Send]:
        """Called when a pause is over."""
        return self.start(now)

    def tick(self, now: float) -> list[Send]:
        if self.finished:
            return []
        if now >= self.ends_at:
            self.fail(self.leaderless() or self.late())
            return []
        if self._pause_until is not None and now >= self._pause_until:
            self._pause_until = None
            return self.resume(now)
        return []

    @property
    def ends_at(self) -> float:
        return self.deadline

    @property
    def waits_for_caller(self) -> bool:
        """Whether it is held up until its caller brings bytes, or takes some; then it wants a tick. That time
        is no silence."""
        return False

    def wake_at(self) -> float:
        return self.ends_at if self._pause_until is None else min(self.ends_at, self._pause_until)

    def leaderless(self) -> TimedOut | None:
        """What the deadline's passing means, if no balancer leads."""
        is_leaderless = self._heard_balancer and self._why_leaderless
        return TimedOut(f"not in time: {self._why_leaderless}") if is_leaderless else None

    def late(self) -> DwsError:
        """What the deadline's passing means at this point."""
        if not self._heard_balancer or self._asked_balancer:
            return Unreachable("the balancer did not answer")
        return TimedOut("the deadline passed")

    def check(self) -> None:
        """Invariants, for tests and simulators; AssertionError if one does not hold."""

    def finish(self, result: Any) -> None:
        self.result = result
        self.finished = True
        self.let_go()

    def fail(self, error: DwsError) -> None:
        self.error = error
        self.finished = True
        self.let_go()

    def pause(self, now: float, wait_s: float) -> list[Send]:
        self._pause_until = now + wait_s
        return []

    def heard_balancer(self, answer: Any) -> None:
        self._heard_balancer = True
        self._asked_balancer = False
        self._why_leaderless = answer.text if type(answer) is Error and answer.leader == "" else ""

    def to_balancer(
        self, message: Any, tag: Any, timeout_s: float = BALANCER_TIMEOUT_S, names: int = 0
    ) -> Send:
        """names: about how many there are in the question, or in its answer."""
        self._asked_balancer = True
        if not self.directory.epoch:
            timeout_s += _FIRST_S
        return Send(0, message, tag, timeout_s + names * _NAME_S)


class Call(Operation):
    """One request to one node that is safe to repeat; its answer is the result."""

    def __init__(self, directory: Directory, deadline: float, message: Any, server: int = 0) -> None:
        super().__init__(directory, deadline)
        self._message = message
        self._server = server
        self._why = ""

    def start(self, now: float) -> list[Send]:
        if not self._server:
            return [self.to_balancer(self._message, "call", names=_names_in(self._message))]
        return [Send(self._server, self._message, "call", BALANCER_TIMEOUT_S)]

    def late(self) -> DwsError:
        if self._why and self._heard_balancer:
            return TimedOut(f"not in time: {self._why}")
        if not self._server:
            return super().late()
        return TimedOut(f"{self.directory.name(self._server)} did not answer")

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        self.heard_balancer(message)
        if isinstance(message, Error):
            if message.retry_s:
                self._why = message.text
                return self.pause(now, message.retry_s)
            self.fail(from_code(message.code, message.text))
        else:
            self.directory.told(self._message, message)
            self.finish(message)
        return []

    def unanswered(self, tag: Any, now: float) -> list[Send]:
        self._heard_balancer = False
        return self.start(now)


def _names_in(request: Any) -> int:
    """How many a question has, or its answer may have."""
    match request:
        case Stat(names):
            return len(names)
        case List(limit=limit):
            return int(limit)
    return 0
