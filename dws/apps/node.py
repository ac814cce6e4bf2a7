"""The sockets and event loop of an app worker, which serves requests forwarded by HTTP processes.

Guarantees
  - A request sent with `hold` starts only after its AppGo. If its AppHeld never arrives, the request can
    therefore be sent to another worker, even if it is not idempotent.
  - Every request gets a response or is aborted within its timeout. If the app blocks all threads for longer,
    the process exits and master.py starts another.
  - After a stop signal, the worker rejects new requests and exits when the current ones are finished.
  - Open WebSockets do not count against the request limit. They are closed on drain or stop.
"""

import logging
import os
import random
import secrets
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Final

import msgspec
import zmq
from msgspec import Struct

from dws import messages
from dws.apps.exchange import Exchange
from dws.apps.running import Running
from dws.errors import BadRequest
from dws.limits import FRAME_MAX_BYTES, KIB, MIB, RESPONSE_BOUNDS_S
from dws.messages import (
    AppBeat,
    AppBody,
    AppGo,
    AppHead,
    AppHeld,
    AppHello,
    AppLeave,
    AppNext,
    AppPart,
    AppRefused,
    AppRequest,
    AppTaken,
    AppTold,
    AppWelcome,
    Error,
    encode,
)
from dws.nodes.bad_frames import refuse
from dws.nodes.balancer_links import BalancerLinks
from dws.nodes.endpoints import advertised, bind, endpoints_of
from dws.nodes.guard import Guard
from dws.nodes.keyring import NODES
from dws.webserver.events import BalancerAdded, BalancerUp
from patterns.heartbeat import Beater
from patterns.request_reply import NO_REALM, Replier, Requester
from patterns.zeromq import interrupts
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_socket

_log = logging.getLogger("dws.app")

#: The maximum response data in one message.
PART_BYTES: Final = 256 * KIB
#: Requests that an HTTP process may send per execution slot, so that the next one is already queued.
_AHEAD: Final = 2
#: Requests accepted per execution slot. It is higher because several HTTP processes may send at once.
_TAKEN: Final = 4
#: Open WebSockets per process. Further WebSocket requests get a 503 response.
_WEBSOCKETS_MAX: Final = 4096
_TICK_S: Final = 1.0
_HELLO_S: Final = 0.9
#: A held request is dropped if its AppGo does not arrive within this time.
_HELD_S: Final = 10.0
#: An HTTP process with open requests polls constantly, so it is considered dead after this much silence.
_ASKER_GONE_S: Final = 10.0
#: HTTP processes learn within this time that a worker has stopped accepting requests.
_HEARD_OF_S: Final = 1.5
_ROUND: Final = 64
#: A poll (AppTalk) gets a reply within this time, even an empty one, to show that the worker is alive.
_TALK_S: Final = 0.2
#: Polls of one HTTP process that may wait for results. Beyond this, the oldest gets a reply immediately.
_TALKS: Final = 2
#: Limits for one reply, which keep it far below the frame size limit even with headers.
_TOLD_BYTES: Final = 2 * MIB
_TOLD_ITEMS: Final = 64
_NOTHING, _HEAD, _MORE = range(3)
_TEXT_HEADERS: Final = [("content-type", "text/plain; charset=utf-8"), ("cache-control", "no-store")]
#: The exit code of a worker whose app has blocked all threads.
STUCK: Final = 75


class AppNodeSettings(Struct, frozen=True, kw_only=True):
    """Settings of an app worker. `app` is `MODULE:NAME`, and `room` is the number of concurrent requests.

    `timeout_s` limits the wait for a response to start, and `stop_s` is the grace period at shutdown. `since`
    is when the app was first started on this host, which may be before this process started.
    """

    app: str
    name: str
    prefix: str
    balancer: str
    room: int
    timeout_s: float
    since: float
    stop_s: float = 30.0
    bind: str = "127.0.0.1"
    advertise: str = ""
    port: int = 0
    keys: Path | None = None
    place: str = ""


class _Asker:
    """An HTTP process that forwards requests to this worker. `polls` holds its waiting polls with their
    deadlines, `ready` the items to send to it, and `active` the number of its open requests."""

    __slots__ = ("has", "heard_at", "name", "ready", "ready_bytes", "talks")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.talks: deque[tuple[bytes, float]] = deque()
        self.ready: deque[Any] = deque()
        self.ready_bytes = 0
        self.has = 0
        self.heard_at = 0.0


class _Visit(Exchange):
    """A request in progress. `awaited` is what the HTTP process waits for: the response head or more data.
    `unacked` counts the body parts that are not acknowledged yet because the buffer was full."""

    __slots__ = ("asked", "asker", "is_held", "since", "untaken")

    def __init__(self, request: AppRequest, changed: Any, asker: _Asker, now: float) -> None:
        super().__init__(request, request.data, changed)
        self.asker = asker
        self.is_held = request.hold
        self.asked = _NOTHING if request.hold else _HEAD
        self.untaken = 0
        self.since = now


class AppNode:
    def __init__(self, settings: AppNodeSettings) -> None:
        self._settings = settings
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        host = advertised(settings.bind, settings.advertise)
        balancers = endpoints_of(settings.balancer)
        try:
            self._guard = guard = Guard(self._context, settings.keys)
            socket = make_socket(
                self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES, secure=guard.listening(NODES)
            )
            self.endpoint = f"tcp://{host}:{bind(socket, settings.bind, settings.port)}"
            self._beats = make_socket(
                self._context, zmq.PUB, frame_max_bytes=FRAME_MAX_BYTES, hwm=16, secure=guard.connecting
            )
        except BaseException:
            self._context.destroy(0)
            raise
        self._reactor = Reactor(self._wake_at, self._on_round)
        guard.attend(self._reactor)
        used = self._reactor.used
        self._service = Service(socket, Replier(NO_REALM), self._asked, self._refuse, used, to_req=b"")
        peer = secrets.token_bytes(16)
        self._beater = Beater(NO_REALM, peer, 1)
        requester: Requester[int] = Requester(random.getrandbits(63), learn_realm=True)
        self._calls: Calls[int] = Calls(
            self._context, requester, self._socket_changed, frame_max_bytes=FRAME_MAX_BYTES, used=used,
            secure=guard.connecting,
        )  # fmt: skip
        key = guard.keyring.key if guard.keyring is not None else None
        self._balancers = len(balancers)
        self._links = BalancerLinks(
            balancers, self._calls, self._beats, self._reactor, key, self._balancer_changed
        )
        self._hello = AppHello(
            peer,
            settings.app,
            settings.name,
            settings.prefix,
            self.endpoint,
            _AHEAD * settings.room,
            settings.since,
        )
        self._told = ""
        self._askers: dict[bytes, _Asker] = {}
        self._moved: set[_Asker] = set()
        """The HTTP processes that may have items waiting to be sent."""
        self._talk_at = inf
        """The earliest time at which a waiting poll needs a reply, even an empty one."""
        self._visits: dict[tuple[_Asker, int], _Visit] = {}
        self._websockets: set[_Visit] = set()
        """Requests that were upgraded with status 101. They do not count against any request limit."""
        self._lost = 0
        """The number of app threads that are still busy with abandoned requests."""
        self._figures = AppBeat(0, 0, 0, 0, 0.0, [0] * (len(RESPONSE_BOUNDS_S) + 1), 0.0)
        self._cpu = time.process_time(), time.monotonic()
        self._changes: deque[_Visit] = deque()
        self._is_woken = False
        self._event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._tick_at = 0.0
        self._ends_at: float | None = None
        self._idle_at = 0.0
        self._exit_code = 0
        self._reactor.add(socket, self._service.drain, _ROUND, is_told=True)
        self._reactor.add(self._event, self._drain_changes, 1)
        self._by_type: dict[type[Any], Callable[[_Asker, Any], None]] = {
            AppRequest: self._begin,
            AppGo: self._go,
            AppNext: self._next,
            AppBody: self._body,
            AppLeave: self._leave,
        }

    def run(self, running: Running) -> int:
        """Serve requests with `executor` until the worker stops, and return the process's exit code."""
        self._running = running
        interrupts.take(lambda *_: self.stop())
        settings = self._settings
        _log.info("%s serves %s at %s from %s", settings.name, settings.app, settings.prefix, self.endpoint)
        self._guard.warn(settings.bind)
        self._reactor.run()
        return self._exit_code

    def stop(self) -> None:
        """Stop accepting requests, and exit when the current ones have finished."""
        if self._ends_at is None:
            now = time.monotonic()
            self._ends_at = now + self._settings.stop_s
            self._idle_at = now + _HEARD_OF_S
            self._hello = msgspec.structs.replace(self._hello, ending=True)
            self._tick_at = 0.0
            self._wake()

    def close(self) -> None:
        self._links.close()
        self._calls.close()
        self._service.socket.close(1000)
        self._beats.close(0)
        self._guard.close()
        self._reactor.close()
        self._context.term()
        os.close(self._event)

    # -- requests ------------------------------------------------------------------------------------

    @property
    def _requests(self) -> int:
        return len(self._visits) - len(self._websockets)

    def _asked(self, peer: bytes, frame: bytes, body: memoryview, data: "zmq.Frame | None") -> None:
        try:
            talk = messages.decode_talk(body)
        except messages.MalformedMessage as error:
            text = f"no message that an app takes: {error}"
            self._service.reply(peer, frame, encode(Error(BadRequest.code, text[:500])))
            return
        asker = self._askers.get(peer)
        if asker is None:
            asker = self._askers[peer] = _Asker(peer)
        asker.heard_at = time.monotonic()
        due_at = asker.heard_at + _TALK_S
        asker.talks.append((frame, due_at))
        self._talk_at = min(self._talk_at, due_at)
        self._moved.add(asker)
        by_type = self._by_type
        for item in talk.items:
            by_type[type(item)](asker, item)

    def _refuse(self, peer: bytes, frame: bytes, reason: str) -> None:
        refuse(self._service, peer, frame, reason)

    def _begin(self, asker: _Asker, request: AppRequest) -> None:
        if self._ends_at is not None or self._requests >= self._settings.room * _TAKEN:
            asker.ready.append(AppRefused(request.call))
            return
        if request.websocket and len(self._websockets) >= _WEBSOCKETS_MAX:
            text = f"a process of the app has {_WEBSOCKETS_MAX:,} WebSockets, and takes no more\n"
            asker.ready.append(AppHead(request.call, 503, _TEXT_HEADERS, text.encode()))
            return
        visit = _Visit(request, self._changed, asker, time.monotonic())
        self._visits[asker, request.call] = visit
        asker.has += 1
        if request.hold:
            asker.ready.append(AppHeld(request.call))
        else:
            self._running.begin(visit)

    def _go(self, asker: _Asker, item: AppGo) -> None:
        visit = self._visits.get((asker, item.call))
        if visit is None:
            # The held request has expired.
            asker.ready.append(AppRefused(item.call))
        elif visit.is_held:
            visit.is_held = False
            visit.asked = _HEAD
            visit.since = time.monotonic()
            self._running.begin(visit)

    def _next(self, asker: _Asker, item: AppNext) -> None:
        visit = self._visits.get((asker, item.call))
        if visit is None:
            asker.ready.append(AppPart(item.call, b"", False, True))
        elif visit.asked == _NOTHING:
            visit.asked = _MORE
            self._pass_on(visit)

    def _body(self, asker: _Asker, item: AppBody) -> None:
        visit = self._visits.get((asker, item.call))
        if visit is None:
            # The app responded without reading the rest of the body.
            asker.ready.append(AppTaken(item.call))
            return
        visit.feed(item.data, item.more)
        visit.untaken += 1
        self._pass_on(visit)

    def _leave(self, asker: _Asker, item: AppLeave) -> None:
        visit = self._visits.get((asker, item.call))
        if visit is not None:
            self._drop(visit)

    # -- answers -------------------------------------------------------------------------------------

    def _changed(self, visit: Any) -> None:
        """Queue a changed request for the loop, and wake the loop. Safe to call from any thread."""
        self._changes.append(visit)
        if not self._is_woken:
            self._is_woken = True
            self._wake()

    def _wake(self) -> None:
        os.eventfd_write(self._event, 1)

    def _drain_changes(self, _: int) -> int:
        os.eventfd_read(self._event)
        # Clear the flag before draining, so that a thread that adds a change from now on wakes the loop.
        self._is_woken = False
        changes = self._changes
        while changes:
            visit = changes.popleft()
            if (visit.asker, visit.request.call) in self._visits:
                self._pass_on(visit)
        return 0

    def _pass_on(self, visit: _Visit) -> None:
        """Queue any available acknowledgements and response data for the request's HTTP process."""
        asker, call = visit.asker, visit.request.call
        if visit.untaken and (visit.wants_body or visit.ended):
            self._take(visit)
        item: Any
        if visit.asked == _HEAD and visit.status:
            self._observe(visit)
            if visit.status == 101:
                self._websockets.add(visit)
                asker.has -= 1
            part, more = visit.take(PART_BYTES)
            item = AppHead(call, visit.status, list(visit.headers), part, more)
        elif visit.asked == _MORE and (visit.has_parts or visit.ended or visit.broken):
            part, more = visit.take(PART_BYTES)
            is_broken = bool(visit.broken) and not visit.has_parts
            more = more and not is_broken
            item = AppPart(call, part, more, is_broken)
        else:
            return
        visit.asked = _NOTHING
        if not more:
            self._forget(visit)
        asker.ready.append(item)
        asker.ready_bytes += len(part)
        self._figures.bytes_sent += len(part)
        self._moved.add(asker)

    def _tell(self, asker: _Asker) -> None:
        """Reply to the oldest poll of an HTTP process with the items that are ready."""
        ready, items = asker.ready, []
        if asker.ready_bytes <= _TOLD_BYTES and len(ready) <= _TOLD_ITEMS:
            items = list(ready)
            ready.clear()
            asker.ready_bytes = 0
        else:
            told_bytes = 0
            while ready and told_bytes < _TOLD_BYTES and len(items) < _TOLD_ITEMS:
                items.append(ready.popleft())
                told_bytes += len(getattr(items[-1], "data", b""))
            asker.ready_bytes -= told_bytes
        frame, _ = asker.talks.popleft()
        told = AppTold(items, self._requests - asker.has + self._lost)
        self._service.reply(asker.name, frame, encode(told))

    def _answer_talks(self, now: float) -> None:
        for asker in self._moved:
            while asker.talks and (asker.ready or len(asker.talks) > _TALKS):
                self._tell(asker)
        self._moved.clear()
        if now >= self._talk_at:
            for asker in self._askers.values():
                while asker.talks and now >= asker.talks[0][1]:
                    self._tell(asker)
            due = (asker.talks[0][1] for asker in self._askers.values() if asker.talks)
            self._talk_at = min(due, default=inf)

    def _observe(self, visit: _Visit) -> None:
        figures, took_s = self._figures, time.monotonic() - visit.since
        figures.served += 1
        figures.failed += visit.status >= 500
        figures.response_s += took_s
        figures.response[bisect_left(RESPONSE_BOUNDS_S, took_s)] += 1

    def _take(self, visit: _Visit) -> None:
        visit.asker.ready += [AppTaken(visit.request.call)] * visit.untaken
        visit.untaken = 0
        self._moved.add(visit.asker)

    def _forget(self, visit: _Visit) -> None:
        del self._visits[visit.asker, visit.request.call]
        if visit in self._websockets:
            self._websockets.remove(visit)
        else:
            visit.asker.has -= 1
        self._take(visit)

    def _drop(self, visit: _Visit) -> None:
        """Remove an abandoned request, and signal the disconnect to the app."""
        self._forget(visit)
        visit.leave()

    # -- time ----------------------------------------------------------------------------------------

    def _wake_at(self) -> float:
        expiry = self._calls.requester.wake_at()
        wake_at = min(self._tick_at, self._talk_at)
        return wake_at if expiry is None else min(wake_at, expiry)

    def _on_round(self, now: float) -> None:
        if self._moved or now >= self._talk_at:
            self._answer_talks(now)
        for _, number in self._calls.requester.expire(now):
            self._links.silent(number)
        if now < self._tick_at:
            return
        self._tick_at = now + (_TICK_S if self._ends_at is None else 0.1)
        self._guard.refresh()
        self._links.look_up(now)
        self._look_at_askers(now)
        self._look_at_visits(now)
        self._report(now)
        has_to_tell = any(asker.ready for asker in self._askers.values())
        is_idle = not self._visits and not has_to_tell and now >= self._idle_at
        if self._ends_at is not None and (is_idle or now >= self._ends_at):
            if self._visits:
                _log.warning("%s ends with %d requests unanswered", self._settings.name, len(self._visits))
            self._reactor.stop()

    def _look_at_askers(self, now: float) -> None:
        gone = [each for each in self._askers.values() if now - each.heard_at >= _ASKER_GONE_S]
        for asker in gone:
            for visit in [each for each in self._visits.values() if each.asker is asker]:
                self._drop(visit)
            del self._askers[asker.name]
            self._moved.discard(asker)

    def _look_at_visits(self, now: float) -> None:
        late_s = self._settings.timeout_s
        for visit in list(self._visits.values()):
            if visit.is_held:
                if now - visit.since >= _HELD_S:
                    self._drop(visit)
            elif visit.asked == _HEAD and now - max(visit.since, visit.moved_at) >= late_s:
                self._give_up(visit)
        if self._hello.draining or self._hello.ending:
            for visit in self._websockets:
                visit.drain()
        self._lost = self._running.lost()
        if self._running.is_stuck(now, late_s) and self._ends_at is None:
            _log.error("%s: nothing can begin, since the app lets go of nothing", self._settings.name)
            self._exit_code = STUCK
            self.stop()
            # Skip the grace period, because the open requests will never finish.
            self._ends_at = self._idle_at

    def _give_up(self, visit: _Visit) -> None:
        """Respond with 504 to a request that timed out. Any later output from the app is discarded."""
        request, name = visit.request, self._settings.name
        where = self._running.where(visit)
        _log.error(
            "%s: no answer to %s %s in %g s%s",
            name, request.method, ascii(request.path[:200]), self._settings.timeout_s, where,
        )  # fmt: skip
        visit.status = 504
        self._observe(visit)
        text = b"the app has not answered in time\n"
        visit.asker.ready.append(AppHead(request.call, 504, _TEXT_HEADERS, text))
        self._moved.add(visit.asker)
        self._drop(visit)

    def _report(self, now: float) -> None:
        hello = encode(self._hello)
        for number in range(self._balancers):
            self._say_hello(number, hello, now)
        realm = self._calls.requester.realm
        if realm != NO_REALM:
            self._beater.realm = self._service.replier.realm = realm
            used_s, measured_at = time.process_time(), now
            before_s, before = self._cpu
            if measured_at > before:
                self._figures.cpu_share = (used_s - before_s) / (measured_at - before)
                self._cpu = used_s, measured_at
            self._figures.busy = len(self._visits)
            self._beats.send(self._beater.beat(encode(self._figures)), zmq.NOBLOCK)

    # -- balancers -----------------------------------------------------------------------------------

    def _say_hello(self, number: int, hello: bytes, now: float) -> None:
        self._calls.call(self._links.endpoint(number), hello, number, now + _HELLO_S)

    def _balancer_changed(self, event: BalancerAdded | BalancerUp) -> None:
        if isinstance(event, BalancerAdded):
            self._balancers += 1
        else:
            self._say_hello(event.balancer, encode(self._hello), time.monotonic())

    def _drain_calls(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return
            try:
                welcome = messages.decode_server_reply(received[1])
            except messages.MalformedMessage as error:
                _log.warning("dropped a malformed reply: %s", error)
                continue
            self._welcomed(welcome)

    def _welcomed(self, welcome: Any) -> None:
        if isinstance(welcome, AppWelcome):
            text = "it is drained: it gets no new requests" if welcome.draining else welcome.text
            self._hello.draining = welcome.draining
        elif isinstance(welcome, Error):
            text = f"a balancer refuses it: {welcome.text}"
        else:
            return
        if text != self._told and self._ends_at is None:
            self._told = text
            _log.warning("%s: %s", self._settings.name, text or "it gets requests again")

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        if added:
            self._reactor.add(socket, partial(self._drain_calls, socket), _ROUND, is_told=True)
        else:
            self._reactor.remove(socket)
