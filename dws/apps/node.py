"""The socket loop of an app worker, which serves requests from gateways and web servers ("HTTP processes").

Guarantees
  - A request marked `hold` is acknowledged first, and starts only when its sender then confirms it.
    Without the acknowledgement, the sender may try another worker, even for a non-idempotent request.
  - Every request gets a response or is aborted within its timeout. If the app blocks all threads for longer,
    the process exits and master.py starts another.
  - After a stop signal, the worker rejects new requests and exits when the current ones are finished.
  - Transfers and streams (dws/protocol/app_streams.py) do not count against the request limit. Streams are
    closed on drain or stop.
  - Slow visitors keep at most half of a WSGI app's threads waiting, while there is space for temporary files.
  - A worker in a group refuses the accounts of other groups, which an outdated HTTP process may send, and
    closes the streams of accounts that have moved.
"""

import logging
import os
import random
import secrets
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any, Final

import msgspec
import zmq
from msgspec import Struct

from dws import __version__
from dws.apps.exchange import ROOM_BYTES, AppExchange, Overflow, temporary_space
from dws.apps.running import STREAM_THREADS_MAX, Executor, Threads
from dws.auth.keyring import NODES
from dws.auth.socket_security import SocketSecurity
from dws.errors import BadRequest, ConfigError, DwsError
from dws.nodes.bad_frames import refuse
from dws.nodes.balancer_links import BalancerLinks
from dws.nodes.reactor_calls import reactor_calls
from dws.protocol import messages
from dws.protocol.addresses import split_list
from dws.protocol.app_streams import (
    PART_MAX_BYTES,
    PART_MIN_BYTES,
    asks_for_stream,
    can_reconnect,
    is_event_stream,
)
from dws.protocol.limits import FRAME_MAX_BYTES, KIB, MIB, RESPONSE_BOUNDS_S
from dws.protocol.messages import AppRequest, encode
from dws.runtime.endpoints import advertised, bind, endpoints_of
from dws.runtime.memory_budget import own_budget
from dws.tenancy.app_groups import group_of
from dws.webserver.events import BalancerEvent, BalancerUp
from patterns.address import Address
from patterns.heartbeat import Beater
from patterns.request_reply import NO_REALM, Replier, Requester
from patterns.zeromq import interrupts
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_socket

_log = logging.getLogger("dws.app")

#: The response data that is sent with the head, before the visitor's speed is known.
_FIRST_PART_BYTES: Final = 64 * KIB
#: What a transfer counts against the worker's memory.
_TRANSFER_BYTES: Final = 64 * KIB
#: Requests that an HTTP process may send per execution slot, so that the next one is already queued.
_PIPELINE_FACTOR: Final = 2
#: Requests accepted per execution slot. It is higher because several HTTP processes may send at once.
_ACCEPT_FACTOR: Final = 4
#: Open WebSockets and event streams per process. Requests for further ones get a 503 response.
_STREAMS_MAX: Final = 4096
#: How long a stopping worker waits for streams that cannot end at once. HTTP processes queue requests for
#: twice as long, so a restart fails none.
_STREAM_STOP_S: Final = 5.0
_TICK_S: Final = 1.0
_HELLO_S: Final = 0.9
#: A request marked `hold` is dropped if its sender does not confirm it (AppGo) within this time.
_HELD_S: Final = 10.0
#: An HTTP process with open requests polls constantly, so it is considered dead after this much silence.
_PROXY_TIMEOUT_S: Final = 10.0
#: HTTP processes learn within this time that a worker has stopped accepting requests.
_STOP_NOTICE_S: Final = 1.5
_ROUND: Final = 64
#: A poll (AppTalk) gets a reply within this time, even an empty one, to show that the worker is alive.
_POLL_TIMEOUT_S: Final = 0.2
#: Polls of one HTTP process that may wait for results. Beyond this, the oldest gets a reply immediately.
_POLLS_MAX: Final = 2
#: Limits for one reply, which keep it far below the frame size limit even with headers.
_REPLY_MAX_BYTES: Final = 2 * MIB
_REPLY_MAX_ITEMS: Final = 64
_NOTHING, _HEAD, _MORE = range(3)
_TEXT_HEADERS: Final = [("content-type", "text/plain; charset=utf-8"), ("cache-control", "no-store")]
#: The exit code of a worker whose app has blocked all threads.
STUCK: Final = 75


class AppNodeSettings(Struct, frozen=True, kw_only=True):
    """Settings of an app worker. `app` is `MODULE:NAME`, and `room` is the number of concurrent requests.

    `timeout_s` limits the wait for a response to start, and `stop_s` is the grace period at shutdown. `since`
    is when the app was first started on this host, which may be before this process started. `group` and
    `hash_by` are both set or both empty. With `follows_host`, `bind` is the address of the host that has the
    key file, and can change.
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
    group: str = ""
    hash_by: str = ""
    follows_host: bool = False


class _Proxy:
    """A gateway or web server that forwards requests to this app worker and long-polls for the responses."""

    __slots__ = ("active", "heard_at", "name", "polls", "ready", "ready_bytes")

    def __init__(self, name: bytes) -> None:
        self.name = name
        # Unanswered polls with their deadlines, and the messages that wait to be sent in a reply.
        self.polls: deque[tuple[bytes, float]] = deque()
        self.ready: deque[Any] = deque()
        self.ready_bytes = 0
        # The number of its requests that use a slot.
        self.active = 0
        self.heard_at = 0.0


class _AppCall(AppExchange):
    """An HTTP request in progress in an app worker, with its flow control state."""

    __slots__ = (
        "awaited", "closes_at", "download", "groups", "is_held", "is_uploaded", "part_bytes", "proxy",
        "since", "unacked", "upload",
    )  # fmt: skip

    def __init__(self, request: AppRequest, changed: Any, proxy: _Proxy, now: float, room_bytes: int) -> None:
        super().__init__(request, request.data, changed, room_bytes)
        request.data = b""
        self.proxy = proxy
        self.is_held = request.hold
        # The part of the response that the sender of the request waits for: its head, or more data.
        self.awaited = _NOTHING if request.hold else _HEAD
        # Request body parts that are not acknowledged yet, because the buffer was full.
        self.unacked = 0
        self.since = now
        # The groups against which the account of this stream was last checked.
        self.groups: tuple[str, ...] = ()
        self.part_bytes = _FIRST_PART_BYTES
        # When this stream is aborted, if it was told to close and is still open.
        self.closes_at = inf
        # The bytes of the request and of the response that wait on disk.
        self.upload: Overflow | None = None
        self.download: Overflow | None = None
        self.is_uploaded = False

    @property
    def has_output(self) -> bool:
        return self.has_parts or bool(self.download)

    @property
    def ends_early(self) -> bool:
        """True for an event stream that should end now. A WebSocket sends its own close frame."""
        return self.is_draining and self.status != 101 and can_reconnect(self.request.method)

    def next_part(self) -> tuple[bytes, bool]:
        """Return the next response data, and whether more follows."""
        if self.download:
            # A thread that waits behind the file must see that its visitor is still reading.
            self._notify()
            return self.download.take(self.part_bytes), True
        return self.take(self.part_bytes, splits=True)

    def add_body(self, part: bytes, more: bool) -> None:
        self.unacked += 1
        self.is_uploaded = not more
        if self.upload is None:
            self.feed(part, more)
        else:
            self.upload.add(part)
            self.note_progress()

    def feed_from_disk(self) -> None:
        """Pass the stored upload on as the app reads it. After that, further parts bypass the disk."""
        while self.upload is not None and self.wants_body:
            part = self.upload.take(_FIRST_PART_BYTES)
            self.feed(part, bool(self.upload) or not self.is_uploaded)
            if not self.upload:
                self.upload = None


class AppNode:
    def __init__(self, settings: AppNodeSettings, host_address: Callable[[], str]) -> None:
        self._host_address = host_address
        self.groups: tuple[str, ...] = ()
        """All groups of the app. A worker in a group must know them before it runs."""
        self._refusal = ""
        self._settings = settings
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        host = advertised(settings.bind, settings.advertise)
        endpoints_of(settings.balancer)  # raises before any socket is open
        try:
            self._guard = guard = SocketSecurity(self._context, settings.keys)
            socket = make_socket(
                self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES, secure=guard.listening(NODES)
            )
            self.endpoint = Address(host, bind(socket, settings.bind, settings.port)).endpoint
            self._bound = {settings.bind: self.endpoint}
            """The endpoint for each address that the worker has tried to listen on."""
            self._beats = make_socket(
                self._context, zmq.PUB, frame_max_bytes=FRAME_MAX_BYTES, hwm=16, secure=guard.connecting
            )
        except BaseException:
            self._context.destroy(0)
            raise
        self._reactor = Reactor(self._wake_at, self._on_round)
        guard.attend(self._reactor)
        used = self._reactor.used
        self._service = Service(socket, Replier(NO_REALM), self._on_poll, self._refuse, used, to_req=b"")
        peer = secrets.token_bytes(16)
        self._beater = Beater(NO_REALM, peer, 1)
        requester: Requester[int] = Requester(random.getrandbits(63), learn_realm=True)
        self._calls = reactor_calls(
            self._context, self._reactor, requester, guard.connecting, self._on_welcome, _ROUND
        )
        key = guard.keyring.key if guard.keyring is not None else None
        balancers = split_list(settings.balancer)
        self._links = BalancerLinks(
            balancers, self._calls, self._beats, self._reactor, key, self._balancer_changed
        )
        self._hello = messages.AppHello(
            peer,
            settings.app,
            settings.name,
            settings.prefix,
            self.endpoint,
            _PIPELINE_FACTOR * settings.room,
            settings.since,
            dws_version=__version__,
            group=settings.group,
            hash_by=settings.hash_by,
        )
        self._last_notice = ""
        self._proxies: dict[bytes, _Proxy] = {}
        self._dirty: set[_Proxy] = set()
        """The gateways and web servers for which this worker may have unsent response messages."""
        self._poll_due_at = inf
        """The earliest deadline for an empty reply to a gateway's long poll, to show this worker is alive."""
        self._open: dict[tuple[_Proxy, int], _AppCall] = {}
        self._streams: set[_AppCall] = set()
        self._transfers: set[_AppCall] = set()
        self._transfers_max = own_budget().requests_bytes // _TRANSFER_BYTES
        self._deferred: dict[_AppCall, None] = {}
        """The uploads that are collected on disk before they get a thread, oldest first."""
        self._space = temporary_space()
        self._abandoned = 0
        """The number of app threads still busy with requests that timed out or whose client left."""
        self._stats = messages.AppBeat(0, 0, 0, 0, 0.0, [0] * (len(RESPONSE_BOUNDS_S) + 1), 0.0)
        self._cpu = time.process_time(), time.monotonic()
        self._changes: deque[_AppCall] = deque()
        self._is_woken = False
        self._event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._tick_at = 0.0
        self._ends_at: float | None = None
        self._idle_at = 0.0
        self._exit_code = 0
        self._reactor.add(socket, self._service.drain, _ROUND, is_told=True)
        self._reactor.add(self._event, self._drain_changes, 1)
        self._by_type: dict[type[Any], Callable[[_Proxy, Any], None]] = {
            AppRequest: self._begin,
            messages.AppGo: self._go,
            messages.AppNext: self._next,
            messages.AppBody: self._body,
            messages.AppLeave: self._leave,
        }

    def run(self, executor: Executor) -> int:
        """Serve requests with `executor` until the worker stops, and return the process's exit code.

        Raises ConfigError if the balancer refuses the worker.
        """
        self._executor = executor
        self._has_threads = isinstance(executor, Threads)
        self._streams_max = STREAM_THREADS_MAX if self._has_threads else _STREAMS_MAX
        interrupts.take(lambda *_: self.stop())
        settings = self._settings
        _log.info(
            "%s serves the app %s under %s, on %s",
            settings.name, settings.app, settings.prefix, self.endpoint,
        )  # fmt: skip
        self._reactor.run()
        if self._refusal:
            raise ConfigError(self._refusal)
        return self._exit_code

    def stop(self) -> None:
        """Stop accepting requests, and exit when the current ones have finished."""
        if self._ends_at is None:
            now = time.monotonic()
            self._ends_at = now + self._settings.stop_s
            self._idle_at = now + _STOP_NOTICE_S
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
        return len(self._open) - len(self._streams)

    def _is_full(self) -> bool:
        # Without temporary space, each transfer of a WSGI app needs a thread or a large buffer.
        exempt = 0 if self._has_threads and self._space.free_bytes <= 0 else len(self._transfers)
        return self._requests - min(exempt, self._transfers_max) >= self._settings.room * _ACCEPT_FACTOR

    def _spare_threads(self) -> int:
        """Return how many more transfers may keep a thread waiting. It is negative if there are too many."""
        return max(1, self._settings.room // 2) - len(self._transfers) + len(self._deferred)

    def _on_poll(self, peer: bytes, frame: bytes, body: memoryview, data: "zmq.Frame | None") -> None:
        try:
            poll = messages.decode_talk(body)
        except messages.MalformedMessage as error:
            text = f"invalid message for an app worker: {error}"
            self._service.reply(peer, frame, encode(messages.Error(BadRequest.code, text[:500])))
            return
        proxy = self._proxies.get(peer)
        if proxy is None:
            proxy = self._proxies[peer] = _Proxy(peer)
        proxy.heard_at = time.monotonic()
        due_at = proxy.heard_at + _POLL_TIMEOUT_S
        proxy.polls.append((frame, due_at))
        self._poll_due_at = min(self._poll_due_at, due_at)
        self._dirty.add(proxy)
        by_type = self._by_type
        for item in poll.items:
            by_type[type(item)](proxy, item)

    def _refuse(self, peer: bytes, frame: bytes, reason: str) -> None:
        refuse(self._service, peer, frame, reason, "app")

    def _begin(self, proxy: _Proxy, request: AppRequest) -> None:
        if self._ends_at is not None or self._is_full() or self._is_foreign(request):
            proxy.ready.append(messages.AppRefused(request.call))
            return
        if len(self._streams) >= self._streams_max and asks_for_stream(request):
            limit = f"limit: {self._streams_max:,} per app worker"
            text = f"too many open WebSockets and event streams ({limit}); retry later\n"
            proxy.ready.append(messages.AppHead(request.call, 503, _TEXT_HEADERS, text.encode()))
            return
        # A task can wait for its visitor at no cost, but a thread should get rid of its data.
        room_bytes = ROOM_BYTES if self._has_threads else 2 * PART_MIN_BYTES
        exchange = _AppCall(request, self._changed, proxy, time.monotonic(), room_bytes)
        self._open[proxy, request.call] = exchange
        proxy.active += 1
        if request.hold:
            proxy.ready.append(messages.AppHeld(request.call))
        else:
            self._executor.begin(exchange)

    def _is_foreign(self, request: AppRequest) -> bool:
        """Return True if the request names an account of another group."""
        group, hash_by = self._settings.group, self._settings.hash_by
        try:
            return bool(group) and group_of(request, hash_by, self.groups) not in ("", group)
        except BadRequest:
            return True

    def _go(self, proxy: _Proxy, item: messages.AppGo) -> None:
        exchange = self._open.get((proxy, item.call))
        if exchange is None:
            # The held request has expired.
            proxy.ready.append(messages.AppRefused(item.call))
        elif exchange.is_held:
            exchange.is_held = False
            exchange.awaited = _HEAD
            exchange.since = time.monotonic()
            if exchange.request.more:
                self._leave_slot(exchange, self._transfers)
            if exchange.request.more and self._has_threads and self._spare_threads() < 0:
                exchange.upload = Overflow(self._space)
                self._deferred[exchange] = None
            else:
                self._executor.begin(exchange)

    def _begin_deferred(self, exchange: _AppCall) -> None:
        del self._deferred[exchange]
        exchange.since = time.monotonic()
        self._executor.begin(exchange)
        self._forward(exchange)

    def _leave_slot(self, exchange: _AppCall, kind: set[_AppCall]) -> None:
        """Count a request as one of the transfers or streams from now on."""
        self._uncount(exchange)
        kind.add(exchange)

    def _uncount(self, exchange: _AppCall) -> None:
        if exchange in self._streams:
            self._streams.remove(exchange)
        elif exchange in self._transfers:
            self._transfers.remove(exchange)
        else:
            exchange.proxy.active -= 1

    def _next(self, proxy: _Proxy, item: messages.AppNext) -> None:
        exchange = self._open.get((proxy, item.call))
        if exchange is None:
            proxy.ready.append(messages.AppPart(item.call, b"", False, True))
        elif exchange.awaited == _NOTHING:
            exchange.awaited = _MORE
            exchange.part_bytes = min(item.max_bytes or PART_MAX_BYTES, PART_MAX_BYTES)
            if not self._has_threads or exchange in self._streams:
                exchange.set_room(exchange.part_bytes)
            self._forward(exchange)

    def _body(self, proxy: _Proxy, item: messages.AppBody) -> None:
        exchange = self._open.get((proxy, item.call))
        if exchange is None:
            # The app responded without reading the rest of the body.
            proxy.ready.append(messages.AppTaken(item.call))
            return
        exchange.add_body(item.data, item.more)
        if exchange not in self._deferred:
            self._forward(exchange)
        elif item.more and exchange.upload is not None and exchange.upload.has_room:
            self._ack_body(exchange)
        else:
            self._begin_deferred(exchange)

    def _leave(self, proxy: _Proxy, item: messages.AppLeave) -> None:
        exchange = self._open.get((proxy, item.call))
        if exchange is not None:
            self._drop(exchange)

    # -- responses -----------------------------------------------------------------------------------

    def _changed(self, exchange: Any) -> None:
        """Wake the socket loop because a request has data to forward. Safe to call from any thread."""
        self._changes.append(exchange)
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
            exchange = changes.popleft()
            if (exchange.proxy, exchange.request.call) in self._open:
                self._forward(exchange)
        return 0

    def _forward(self, exchange: _AppCall) -> None:
        """Queue response data and upload acknowledgements for a request's gateway or web server."""
        if exchange.upload is not None:
            exchange.feed_from_disk()
        if exchange.unacked and ((exchange.wants_body and not exchange.upload) or exchange.ended):
            self._ack_body(exchange)
        self._forward_response(exchange)
        if self._has_threads and exchange in self._transfers and self._spare_threads() < 0:
            self._store_response(exchange)

    def _store_response(self, exchange: _AppCall) -> None:
        """Move buffered response data to disk, so that the app's thread can continue."""
        if exchange.download is None:
            exchange.download = Overflow(self._space)
        # Each round takes a limited amount, because the app may refill the buffer as quickly.
        if exchange.awaited == _NOTHING and exchange.has_parts and exchange.download.has_room:
            exchange.download.add(exchange.take(2 * ROOM_BYTES)[0])

    def _forward_response(self, exchange: _AppCall) -> None:
        proxy, call = exchange.proxy, exchange.request.call
        item: messages.AppHead | messages.AppPart
        if exchange.awaited == _HEAD and exchange.status:
            self._observe(exchange)
            part, more = exchange.next_part()
            if more:
                self._classify(exchange)
            item = messages.AppHead(call, exchange.status, list(exchange.headers), part, more)
        elif exchange.awaited == _MORE and (
            exchange.has_output or exchange.ended or exchange.broken or exchange.ends_early
        ):
            part, more = exchange.next_part()
            is_broken = bool(exchange.broken) and not exchange.has_output
            if more and exchange.ends_early:
                exchange.leave()
            more = more and not (is_broken or exchange.is_gone)
            item = messages.AppPart(call, part, more, is_broken)
        else:
            return
        exchange.awaited = _NOTHING
        if not more:
            self._forget(exchange)
        proxy.ready.append(item)
        proxy.ready_bytes += len(part)
        self._stats.bytes_sent += len(part)
        self._dirty.add(proxy)

    def _classify(self, exchange: _AppCall) -> None:
        """Count a response of several parts as a stream or as a transfer."""
        if exchange.status != 101 and not is_event_stream(exchange.headers):
            self._leave_slot(exchange, self._transfers)
            return
        self._leave_slot(exchange, self._streams)
        # With one thread, the operator has chosen to serve one request at a time.
        has_room = self._executor.set_aside(exchange) or self._settings.room == 1
        if not has_room or len(self._streams) > self._streams_max:
            exchange.drain()

    def _reply(self, proxy: _Proxy) -> None:
        """Reply to the oldest long poll of a gateway or web server with the messages queued for it."""
        ready, items = proxy.ready, []
        if proxy.ready_bytes <= _REPLY_MAX_BYTES and len(ready) <= _REPLY_MAX_ITEMS:
            items = list(ready)
            ready.clear()
            proxy.ready_bytes = 0
        else:
            reply_bytes = 0
            while ready and reply_bytes < _REPLY_MAX_BYTES and len(items) < _REPLY_MAX_ITEMS:
                items.append(ready.popleft())
                reply_bytes += len(getattr(items[-1], "data", b""))
            proxy.ready_bytes -= reply_bytes
        frame, _ = proxy.polls.popleft()
        reply = messages.AppTold(items, self._requests - proxy.active + self._abandoned)
        self._service.reply(proxy.name, frame, encode(reply))

    def _reply_to_polls(self, now: float) -> None:
        for proxy in self._dirty:
            while proxy.polls and (proxy.ready or len(proxy.polls) > _POLLS_MAX):
                self._reply(proxy)
        self._dirty.clear()
        if now >= self._poll_due_at:
            for proxy in self._proxies.values():
                while proxy.polls and now >= proxy.polls[0][1]:
                    self._reply(proxy)
            due = (proxy.polls[0][1] for proxy in self._proxies.values() if proxy.polls)
            self._poll_due_at = min(due, default=inf)

    def _observe(self, exchange: _AppCall) -> None:
        stats, took_s = self._stats, time.monotonic() - exchange.since
        stats.served += 1
        stats.failed += exchange.status >= 500
        stats.response_s += took_s
        stats.response[bisect_left(RESPONSE_BOUNDS_S, took_s)] += 1

    def _ack_body(self, exchange: _AppCall) -> None:
        exchange.proxy.ready += [messages.AppTaken(exchange.request.call)] * exchange.unacked
        exchange.unacked = 0
        self._dirty.add(exchange.proxy)

    def _forget(self, exchange: _AppCall) -> None:
        del self._open[exchange.proxy, exchange.request.call]
        self._uncount(exchange)
        if exchange.upload is not None:
            self._deferred.pop(exchange, None)
            exchange.upload.close()
        if exchange.download is not None:
            exchange.download.close()
        self._ack_body(exchange)

    def _drop(self, exchange: _AppCall) -> None:
        """Remove a request that timed out or whose client left, and signal a disconnect to the app."""
        self._forget(exchange)
        exchange.leave()

    # -- time ----------------------------------------------------------------------------------------

    def _wake_at(self) -> float:
        expiry = self._calls.requester.wake_at()
        wake_at = min(self._tick_at, self._poll_due_at, self._links.look_up_at)
        return wake_at if expiry is None else min(wake_at, expiry)

    def _on_round(self, now: float) -> None:
        if self._dirty or now >= self._poll_due_at:
            self._reply_to_polls(now)
        for _, number in self._calls.requester.expire(now):
            self._links.silent(number)
        if now >= self._links.look_up_at:
            self._links.look_up(now)
        if now < self._tick_at:
            return
        self._tick_at = now + (_TICK_S if self._ends_at is None else 0.1)
        self._guard.refresh()
        self._expire_proxies(now)
        self._check_calls(now)
        self._reply_to_polls(now)
        self._report(now)
        has_unsent = any(proxy.ready for proxy in self._proxies.values())
        is_idle = not self._open and not has_unsent and now >= self._idle_at
        if self._ends_at is not None and (is_idle or now >= self._ends_at):
            if self._open:
                _log.warning("%s exits with %d unfinished requests", self._settings.name, len(self._open))
            self._reactor.stop()

    def _expire_proxies(self, now: float) -> None:
        gone = [each for each in self._proxies.values() if now - each.heard_at >= _PROXY_TIMEOUT_S]
        for proxy in gone:
            for exchange in [each for each in self._open.values() if each.proxy is proxy]:
                self._drop(exchange)
            del self._proxies[proxy.name]
            self._dirty.discard(proxy)

    def _check_calls(self, now: float) -> None:
        timeout_s = self._settings.timeout_s
        for exchange in list(self._open.values()):
            if exchange.is_held:
                if now - exchange.since >= _HELD_S:
                    self._drop(exchange)
            elif exchange.awaited == _HEAD and now - max(exchange.since, exchange.moved_at) >= timeout_s:
                # A pause of the visitor is not the app's fault. The HTTP process limits it.
                if not (exchange.lacks_body or exchange in self._deferred):
                    self._time_out(exchange)
        while self._deferred and self._spare_threads() > 0:
            self._begin_deferred(next(iter(self._deferred)))
        for exchange in list(self._streams):
            if now >= exchange.closes_at:
                self._abort(exchange)
            elif self._hello.draining or self._hello.ending or self._has_moved(exchange):
                grace_s = _STREAM_STOP_S if self._hello.ending else self._settings.stop_s
                exchange.closes_at = min(exchange.closes_at, now + grace_s)
                exchange.drain()
                self._forward(exchange)
        self._abandoned = self._executor.abandoned()
        if self._executor.is_stuck(now, timeout_s) and self._ends_at is None:
            _log.error("%s: exiting: the app has blocked all threads or its event loop", self._settings.name)
            self._exit_code = STUCK
            self.stop()
            # Skip the grace period, because the open requests will never finish.
            self._ends_at = self._idle_at

    def _abort(self, exchange: _AppCall) -> None:
        """End a response in a way that its visitor cannot take for a complete one."""
        if exchange.awaited == _MORE:
            exchange.proxy.ready.append(messages.AppPart(exchange.request.call, b"", more=False, broken=True))
        self._drop(exchange)

    def _has_moved(self, exchange: _AppCall) -> bool:
        """Return True, once, if a change of the groups has given the request's account to another group."""
        checked, exchange.groups = exchange.groups, self.groups
        return checked is not self.groups and self._is_foreign(exchange.request)

    def _time_out(self, exchange: _AppCall) -> None:
        """Respond with 504 to a request that timed out. Any later output from the app is discarded."""
        request, name = exchange.request, self._settings.name
        where = self._executor.where(exchange)
        _log.error(
            "%s: no response to %s %s within %g s%s",
            name, request.method, ascii(request.path[:200]), self._settings.timeout_s, where,
        )  # fmt: skip
        exchange.status = 504
        self._observe(exchange)
        text = b"the app did not respond in time\n"
        exchange.proxy.ready.append(messages.AppHead(request.call, 504, _TEXT_HEADERS, text))
        self._dirty.add(exchange.proxy)
        self._drop(exchange)

    def _follow_host(self) -> None:
        """Listen at the host's new address too. A first host gets one when it invites a second."""
        if not (address := self._host_address()):
            return
        if address not in self._bound:
            try:
                port = bind(self._service.socket, address, self._settings.port)
                self._bound[address] = Address(address, port).endpoint
            except DwsError as error:
                _log.error("%s cannot move to its host's new address: %s", self._settings.name, error)
                self._bound[address] = self.endpoint
        self._hello.endpoint = self.endpoint = self._bound[address]

    def _report(self, now: float) -> None:
        self._follow_host()
        hello = encode(self._hello)
        for number in self._links.numbers:
            self._links.call(number, hello, number, now + _HELLO_S)
        realm = self._calls.requester.realm
        if realm != NO_REALM:
            self._beater.realm = self._service.replier.realm = realm
            used_s, measured_at = time.process_time(), now
            before_s, before = self._cpu
            if measured_at > before:
                self._stats.cpu_share = (used_s - before_s) / (measured_at - before)
                self._cpu = used_s, measured_at
            self._stats.busy = len(self._open)
            self._beats.send(self._beater.beat(encode(self._stats)), zmq.NOBLOCK)

    # -- balancers -----------------------------------------------------------------------------------

    def _balancer_changed(self, event: BalancerEvent) -> None:
        if isinstance(event, BalancerUp):
            self._links.call(event.balancer, encode(self._hello), event.balancer, time.monotonic() + _HELLO_S)

    def _on_welcome(self, balancer: int, body: memoryview, data: "zmq.Frame | None") -> None:
        try:
            welcome = messages.decode_server_reply(body)
        except messages.MalformedMessage as error:
            _log.warning("dropped a malformed reply: %s", error)
            return
        if isinstance(welcome, messages.AppWelcome):
            text = "draining: this worker receives no new requests" if welcome.draining else welcome.text
            self._hello.draining = welcome.draining
            if welcome.is_refused:
                self._refusal = welcome.text
                self.stop()
            elif welcome.groups and welcome.groups != self.groups:
                self.groups = welcome.groups
        elif isinstance(welcome, messages.Error):
            text = f"a balancer rejected this worker: {welcome.text}"
        else:
            return
        if text != self._last_notice and self._ends_at is None:
            self._last_notice = text
            _log.warning("%s: %s", self._settings.name, text or "this worker receives requests again")
