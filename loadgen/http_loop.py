"""One thread of plain HTTP load on many connections: what `--http` makes on a server that is no gateway.

What lives here: the loop that sends what is due and takes what comes. What must not: what goes over a
connection (http_connections), what is asked for (http_requests), what is counted of it (counting).

Closed load keeps a request under way on each connection. Open load sends each at its moment, as long as a
connection is free. One thread does it for all of a process: several would only wait for each other.
"""

import select
import time
from collections import Counter
from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import count, repeat
from math import inf
from typing import Final

from dws.errors import Unreachable
from loadgen.counting import Counts, Measured, UrlCounts
from loadgen.expectations import Unexpected
from loadgen.http_access import no_answer
from loadgen.http_connections import Connection, Dropped, Server
from loadgen.http_requests import HttpRequests, Messages
from loadgen.http_scenario import HttpError
from loadgen.measured import Drops
from loadgen.pacing import User
from loadgen.pipeline import TimedOut
from loadgen.plan import Plan
from loadgen.scenarios import Done, NotSent, Scenario
from loadgen.shared import NAP_S, Shared
from loadgen.talk import Work

_KIND: Final = "download"


class HttpLoad(Scenario):
    """The connections of one client process, open before the load begins. Unreachable if nobody answers."""

    def __init__(self, work: Work, load: HttpRequests) -> None:
        self.messages = Messages(load)
        self.urls = UrlCounts(self.messages.names()) if load.is_listed else None
        self.first = work.client
        self.step = work.plan.clients
        self.expected = load.expected
        self.has_rows = bool(load.rows)
        self.poller = select.epoll()
        self.table: dict[int, Connection] = {}
        self.connections: list[Connection] = []
        try:
            self._open(load, work.plan, work.timeout_s)
        except OSError as error:
            self.close()
            raise Unreachable(no_answer(load.authority, error)) from error
        except BaseException:
            self.close()
            raise

    def _open(self, load: HttpRequests, plan: Plan, timeout_s: float) -> None:
        server = Server(load)
        server.choose(timeout_s)
        self.connections = [Connection(server, self.poller, self.table) for _ in range(plan.threads)]
        deadline = time.monotonic() + timeout_s
        # Users of stages connect when they come; one shows that they can.
        for connection in self.connections[: 1 if plan.stages else None]:
            connection.open()
        while any(one.is_opening for one in self.connections):
            if time.monotonic() > deadline:
                raise TimedOut(f"no connection to {load.authority} within {timeout_s:g} s")
            for descriptor, _ in self.poller.poll(NAP_S):
                self.table[descriptor].rest()

    def close(self) -> None:
        for connection in self.connections:
            connection.drop()
        self.poller.close()


def open_load(work: Work, thread: int) -> Scenario:
    """What the one thread of a client process drives."""
    assert work.requests
    return HttpLoad(work, work.requests)


class _Waiting:
    """Connections whose users wait for their next turn, the soonest first."""

    def __init__(self, shared: Shared, client: int, connections: Iterable[Connection], now_s: float) -> None:
        self._users = {
            connection: User(shared.plan, client, number, shared.start_s)
            for number, connection in enumerate(connections)
        }
        self._heap: list[tuple[float, int, Connection]] = []
        for connection, user in self._users.items():
            self._push(connection, user.present_s(now_s), now_s)

    def add(self, connection: Connection, answered_s: float) -> None:
        self._push(connection, self._users[connection].next_s(answered_s), answered_s)

    def due_s(self) -> float:
        return self._heap[0][0] if self._heap else inf

    def take(self) -> Connection:
        return heappop(self._heap)[2]

    def _push(self, connection: Connection, due_s: float, now_s: float) -> None:
        if due_s == inf or self._users[connection].present_s(now_s) > now_s:
            connection.drop()  # a user who has left holds nothing of the server
        heappush(self._heap, (due_s, id(connection), connection))


class HttpLoop:
    """Drives them. Requests of the warm-up are sent and taken, and count nowhere."""

    def __init__(self, work: Work, shared: Shared, counts: Counts, load: HttpLoad) -> None:
        self.statuses: Counter[int] = Counter()
        self.drops = Drops()
        self.urls = load.urls
        self._timeout_s = work.timeout_s
        self._client = work.client
        self._shared, self._counts, self._load = shared, counts, load
        self._idle = list(load.connections)
        self._looked_s = 0.0
        self._measured: Measured | None = None
        self._restart()

    def closed(self) -> None:
        shared = self._shared
        self._keep_busy(repeat(None), shared.start_s)
        self._begin_counting()
        plan_count = shared.plan.count
        self._keep_busy(repeat(None) if plan_count is None else repeat(None, plan_count), shared.ends_s())
        self._await_all()

    def paced(self) -> None:
        """Closed load with stages or think time: each connection is a user."""
        clock, shared, idle = time.monotonic, self._shared, self._idle
        waiting = _Waiting(shared, self._client, idle, clock())
        idle.clear()
        left, ends_s = shared.plan.count or inf, shared.ends_s()
        while left and not shared.stopped and (now_s := clock()) < ends_s:
            while idle:
                waiting.add(idle.pop(), now_s)
            if waiting.due_s() > now_s:
                self._receive(min(waiting.due_s(), ends_s) - now_s)
                continue
            if now_s >= shared.start_s:
                left -= 1
                if self._measured is None:
                    self._begin_counting()
            self._send(waiting.take(), now_s)
        self._await_all()

    def open(self) -> None:
        clock, shared, idle = time.monotonic, self._shared, self._idle
        ends_s = shared.ends_s()
        for due_s in shared.arrivals():
            moment_s = shared.start_s + due_s
            while not shared.stopped and ((now_s := clock()) < moment_s or not idle):
                self._receive(moment_s - now_s if idle else NAP_S)
            if shared.stopped or moment_s >= ends_s:
                break
            if self._measured is None and due_s >= 0:
                self._begin_counting()
            late_s = clock() - moment_s
            if late_s <= self._timeout_s:
                if self._measured is not None:
                    self._counts.late.record(late_s)
                self._send(idle.pop(), moment_s)
            elif self._measured is not None:
                text = (
                    f"no connection became free within {self._timeout_s:g} s of the request's scheduled start"
                )
                self._count_failure(self._next().name, moment_s, clock(), NotSent(text))
        self._await_all()

    def _keep_busy(self, turns: Iterable[None], until_s: float) -> None:
        """A request under way on each connection, one a turn, until that moment."""
        clock, shared, idle = time.monotonic, self._shared, self._idle
        for _ in turns:
            while not idle:
                self._receive(NAP_S)
            now_s = clock()
            if now_s >= until_s or shared.stopped:
                return
            self._send(idle.pop(), now_s)

    def _await_all(self) -> None:
        while any(connection.is_busy for connection in self._load.connections):
            self._receive(NAP_S)

    def _begin_counting(self) -> None:
        self._counts.begin()
        self._measured = self._counts.measured[_KIND]
        if not self._load.has_rows:  # rows go on: a server may take each only once
            self._restart()

    def _restart(self) -> None:
        """All clients together go through the requests in order, again and again."""
        self._next = self._load.messages.at(count(self._load.first, self._load.step)).__next__

    # -- one request ---------------------------------------------------------------------------

    def _send(self, connection: Connection, begun_s: float) -> None:
        connection.begun_s = begun_s
        connection.owner = self._measured
        connection.is_busy = True
        try:
            connection.send(self._next())
        except OSError as error:
            self._has_failed(connection, error)

    def _receive(self, within_s: float) -> None:
        """Take what has come, or comes soon."""
        poller, table = self._load.poller, self._load.table
        if within_s < NAP_S:
            # To the microsecond, which a poll's own waiting is not.
            select.select([poller], [], [], within_s)
            ready = poller.poll(0)
        else:
            ready = poller.poll(NAP_S)
        # One moment for all: what is read below had come by then.
        now_s = time.monotonic()
        for descriptor, events in ready:
            connection = table.get(descriptor)
            if connection is None:
                continue
            if not connection.is_busy:
                connection.rest()
                continue
            try:
                is_whole = connection.go_on()
            except Exception as error:
                self._has_failed(connection, error)
                continue
            if is_whole:
                if events & select.EPOLLRDHUP:
                    connection.drop()  # The server closed the connection right after its response.
                self._has_answer(connection, now_s)
        if now_s - self._looked_s > NAP_S:
            self._looked_s = now_s
            self._expire(now_s)

    def _has_answer(self, connection: Connection, now_s: float) -> None:
        connection.is_busy = False
        self._idle.append(connection)
        measured = connection.owner
        if measured is None:
            return
        url = connection.message.name
        if connection.was_retried:
            self._count_drop(url, is_retried=True)
        status = connection.status
        self.statuses[status] += 1
        if status not in self._load.expected.statuses:
            fault = HttpError(status, url)
            self._count_failure(url, connection.begun_s, now_s, fault)
            return
        if connection.search and (said := self._load.expected.body_fault(connection.search.found)):
            unexpected = Unexpected(f"{url}: {said}")
            self._count_failure(url, connection.begun_s, now_s, unexpected)
            return
        # As Counts.succeeded, without the call: this is what every request costs.
        if now_s >= self._counts.turn_s:
            self._counts.turn(now_s)
        took_s, done = now_s - connection.begun_s, Done(0, connection.size_bytes)
        measured.succeeded(took_s, done)
        if self.urls:
            self.urls[url].succeeded(took_s, done)

    def _has_failed(self, connection: Connection, error: Exception) -> None:
        connection.drop()
        connection.is_busy = False
        self._idle.append(connection)
        if connection.owner is None:
            return
        url = connection.message.name
        if connection.was_retried:
            self._count_drop(url, is_retried=True)
        if isinstance(error, Dropped):
            self._count_drop(url, is_retried=False)
        self._count_failure(url, connection.begun_s, time.monotonic(), error)

    def _count_failure(self, url: str, begun_s: float, ended_s: float, error: Exception) -> None:
        self._counts.has_failed(_KIND, begun_s, ended_s, error)
        if self.urls:
            self.urls[url].has_failed(error, begun_s - self._shared.start_s)

    def _count_drop(self, url: str, *, is_retried: bool) -> None:
        for drops in (self.drops, self.urls[url].drops) if self.urls else (self.drops,):
            drops.dropped += 1
            drops.retried += is_retried

    def _expire(self, now_s: float) -> None:
        """Give up requests that have waited for too long."""
        for connection in self._load.connections:
            if connection.is_busy and now_s - connection.begun_s > self._timeout_s:
                text = f"{connection.message.name}: no response within {self._timeout_s:g} s"
                self._has_failed(connection, TimedOut(text))
