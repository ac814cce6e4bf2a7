"""A reverse proxy that sends each request to the least loaded process of its app, over ZeroMQ.

The balancer reports which apps exist, and each app has a dispatcher that chooses among its processes.

Guarantees:
  - If an app has groups, a request with an account goes only to the group that owns that account.
  - If a process fails before it responds, a request with a safe method and no body goes to another process.
  - Any other request starts only when the router confirms it (AppGo). After that, it is sent elsewhere only
    if the process reports that it has not started the request.
  - Request and response bodies are streamed at the speed of the slower side.
  - Transfers and streams (dws/protocol/app_streams.py) do not count towards their process's request limit,
    and end when the process is gone.
  - A limit refuses a request only before an app has started it.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from dws.errors import BadRequest, DwsError, TryAgain, Unreachable
from dws.protocol import messages
from dws.protocol.app_streams import (
    PART_MAX_BYTES,
    PART_MIN_BYTES,
    asks_for_stream,
    can_reconnect,
    is_event_stream,
)
from dws.protocol.messages import AppBody, Apps
from dws.routing.table import Backend
from dws.runtime.memory_budget import own_budget
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.tenancy.app_groups import group_of
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.records import AppGroups
from dws.web.base.content import builtin_pages
from dws.web.base.content.builtin_pages import PAGE_HEADERS, RETRY_AFTER
from dws.web.base.content.reasons import explain, refuse
from dws.web.proxy.compression import compress_stream, compress_whole
from dws.web.proxy.memory import BODY_LIMITS, STREAM_BYTES, AppMemory, PartSize
from dws.web.proxy.translate import AppRoute, app_request, is_retryable
from dws.web.server.bodies import BodyReader
from dws.web.server.budget import Claim
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import filter_response_headers
from dws.web.server.headers import TEXT_HEADERS, HttpError
from dws.web.server.trusted_proxies import TrustedProxies
from dws.web.server.writer import ClientGone
from dws.web.sites.apps.dispatcher import ANY_GROUP, Dispatcher
from dws.web.sites.apps.upstream import AppConnection, Tunnel
from patterns.pool import FULL, LOST, Effect, Fail, Pool, Probe, Send

_log = logging.getLogger("dws.http.apps")

#: How long a request waits for a free app process, for example during a restart, before it gets 503.
_QUEUE_TIMEOUT_S: Final = 10.0
#: A busy process replies several times a second. A silent one is probed, and treated as lost if it stays
#: silent. Together this takes less than a second.
_PROBE_AFTER_S: Final = 0.3
_LOST_AFTER_S: Final = 0.5
_POLL_MIN_S: Final = 0.05
#: The longest interval between pool checks, so that a new process gets requests within this time.
_POLL_MAX_S: Final = 0.5
#: How long requests for an app without processes still get 503. A reserved prefix has no such limit.
_APP_EXPIRY_S: Final = 600.0
#: Requests older than this are monitored for a client disconnect.
_WATCHED_AFTER_S: Final = 1.0
#: The grace period for responses in progress when a process stops without a successor.
SHUTDOWN_GRACE_S: Final = 5.0


class _App:
    """A hosted web app: its URL prefix, such as `/shop/`, and the connections to its processes."""

    def __init__(self, prefix: str, queued_max: int) -> None:
        self.prefix = prefix
        self.bucket = folder_of(prefix)
        self.dispatcher: Dispatcher[_AppCall, AppConnection] = Dispatcher(
            lambda: Pool(queued_max, probe_after_s=_PROBE_AFTER_S, lost_after_s=_LOST_AFTER_S)
        )
        self.groups: AppGroups | None = None
        self.processes: dict[str, AppConnection] = {}
        self.gone_at = -inf
        """The time at which a process of this app was last removed."""
        self.has_run = False
        """True if the latest processes that this router has seen here were those of a Python app."""

    def is_expected(self, now: float) -> bool:
        """Return True if the app is running, has groups, or stopped so recently that it may be restarting."""
        return bool(self.processes or self.groups) or now - self.gone_at < _APP_EXPIRY_S


class _AppCall:
    """The state of one HTTP request that is being forwarded to an app.

    Two futures track the response: `waiting` yields its next part, and `answered` resolves at its end.
    `unacked` holds the sizes of the request body parts that the app has not consumed yet. `outcome` replaces
    the next part once the app sends no more. The claims are the request's shares of the memory budgets.
    """

    __slots__ = (
        "answered", "app", "began", "body", "body_claim", "claim", "deadline", "exchange", "group",
        "has_slot", "is_answered", "is_stream", "outcome", "process", "request", "route",
        "stream_claim", "unacked", "waiting", "watch", "window_open",
    )  # fmt: skip

    def __init__(
        self, app: _App, route: AppRoute, exchange: Exchange, request: messages.AppRequest,
        answered: asyncio.Future[None],
    ) -> None:  # fmt: skip
        self.app = app
        self.route = route
        self.exchange = exchange
        self.request = request
        self.answered = answered
        self.body: BodyReader | None = None
        self.process: AppConnection | None = None
        self.began = monotonic()
        self.deadline = inf
        self.group = ANY_GROUP
        self.is_answered = self.is_stream = False
        self.has_slot = True
        self.claim: Claim | None = None
        self.body_claim: Claim | None = None
        self.stream_claim: Claim | None = None
        self.outcome: messages.AppPart | Exception | None = None
        self.waiting: asyncio.Future[messages.AppPart | Exception] | None = None
        self.unacked: deque[int] = deque()
        self.window_open: asyncio.Event | None = None
        self.watch: asyncio.Task[None] | None = None

    @property
    def pool(self) -> "Pool[_AppCall, AppConnection]":
        return self.app.dispatcher.pool_of(self)

    def is_with_app(self) -> bool:
        return self.process is not None

    def drop_first_part(self) -> None:
        """Free the start of the request body, once the request cannot be sent again."""
        self.request.data = b""
        if self.body_claim is not None:
            self.body_claim.release()

    def settle(self) -> None:
        for claim in (self.claim, self.body_claim, self.stream_claim):
            if claim is not None:
                claim.release()
        if not self.answered.done():
            self.answered.set_result(None)

    def refuse(self, reason: str) -> None:
        """End the request with a 503 page."""
        self.exchange.reason = reason[:1].lower() + reason[1:].removesuffix(".")
        self.exchange.response_str(503, [*PAGE_HEADERS, RETRY_AFTER], builtin_pages.unavailable(reason))
        self.settle()

    def abort(self, outcome: messages.AppPart | Exception) -> None:
        """Wake the tasks that wait for this request, because no more of its response will arrive."""
        self.outcome = outcome
        if self.waiting is not None and not self.waiting.done():
            self.waiting.set_result(outcome)
        if self.window_open is not None:
            self.window_open.set()


class AppRouter:
    """A router that forwards HTTP requests to app processes.

    The callback `reserve` must durably record new apps' URL prefixes, so that their pages stay hidden while
    an app is down. `own_origins` and `proxies` determine the scheme and client address that apps see.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, calls: LeaderCalls, balancer: str, own_origins: frozenset[str],
        reserve: Callable[[Collection[str]], None] = lambda prefixes: None,
        proxies: TrustedProxies | None = None, memory: AppMemory | None = None,
    ) -> None:  # fmt: skip
        self.are_known = False
        """True once the balancer has listed the apps. Until then no page is served: an app may own it."""
        self.backends: tuple[Backend, ...] = ()
        """The apps, for the route tables. `generation` increases whenever they change."""
        self.generation = 0
        self._reserve = reserve
        self._reserved: frozenset[str] = frozenset()
        self._serving: set[str] = set()
        self._loop = loop
        self._calls = calls
        self._balancer = balancer
        self._own_origins = own_origins
        self._proxies = proxies
        self._apps: dict[str, _App] = {}
        self._table = 0
        self._is_refreshing = False
        self._visits: dict[int, _AppCall] = {}
        """The requests in progress at app processes, keyed by the request ID used in app messages."""
        self._tunnels: dict[int, tuple[Tunnel, asyncio.Task[None]]] = {}
        self._number = 0
        self._memory = memory or AppMemory(own_budget().apps_bytes)
        self._is_ending = False
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._on_item: dict[type, Callable[[_AppCall, Any], None]] = {
            messages.AppHead: self._on_head,
            messages.AppHeld: self._on_held,
            messages.AppRefused: self._on_refused,
            messages.AppTaken: self._on_taken,
            messages.AppPart: self._on_part,
        }

    async def refresh(self) -> None:
        """Fetch the list of apps from the balancer now. Raises DwsError if the list remains unknown."""
        try:
            self._update(await self._calls.ask(self._balancer, Apps(), self._calls.patience_s))
        except DwsError as error:
            self._update(error)
            if not self.are_known:
                raise

    def tick(self, now: float) -> None:
        """Refresh the app list, expire stopped apps and watch slow requests. Called once a second."""
        for visit in list(self._visits.values()):
            if visit.watch is None and now - visit.began >= _WATCHED_AFTER_S:
                visit.watch = self._begin_task(self._watch(visit))
        for app in list(self._apps.values()):
            if not app.is_expected(now) and app.prefix not in self._reserved:
                del self._apps[app.prefix]
                # Fail the requests that wait for this app. They would otherwise never get a response.
                self._apply(app, app.dispatcher.tick(now + _QUEUE_TIMEOUT_S))
        self._publish(now)
        if not self._is_refreshing:
            self._is_refreshing = True
            try:
                self._calls.call(self._balancer, Apps(self._table), self._calls.patience_s, self._on_app_list)
            except Unreachable as error:
                self._on_app_list(error)

    def configure(self, config: ClusterConfig) -> None:
        """Apply the stored groups of the apps to all later requests."""
        for prefix in self._apps.keys() | config.app_groups.keys():
            app, groups = self._app_at(prefix), config.app_groups.get(prefix)
            if app.groups != groups:
                app.groups = groups
                app.dispatcher.retain(groups.groups if groups else ())
        self._publish(monotonic())

    def hide(self, prefixes: frozenset[str]) -> None:
        """Treat these prefixes as reserved too, until the balancer lists the reservations again."""
        if not prefixes <= self._reserved:
            self._set_reserved(self._reserved | prefixes)
            self._publish(monotonic())

    def _on_app_list(self, answer: object) -> None:
        self._is_refreshing = False
        self._update(answer)

    def _update(self, answer: object) -> None:
        if not isinstance(answer, messages.AppsAre):
            return  # errors change nothing
        self.are_known = True
        if answer.apps is not None:
            self._set_processes(answer.apps, answer.settled)
            # Keep requesting the full list until the balancer has heard from all app processes.
            self._table = answer.table if answer.settled else 0
        if answer.reserved is not None:
            self._set_reserved(frozenset(answer.reserved))
        self._publish(monotonic())

    def _set_reserved(self, reserved: frozenset[str]) -> None:
        for prefix in self._reserved - reserved:
            # The operator released the prefix, so its app is not expected to return.
            self._apps[prefix].gone_at = -inf
        self._reserved = reserved
        for prefix in reserved:
            self._app_at(prefix)
        # An app at the root hides no pages.
        self._reserve(self._serving - reserved - {"/"})

    def _set_processes(self, refs: Sequence[messages.AppRef], settled: bool) -> None:
        now = monotonic()
        # A process with a fixed port can restart in another group while its predecessor is still listed.
        groups = {(ref.prefix, ref.endpoint): ref.group for ref in refs}
        for app in list(self._apps.values()):
            gone = [at for at, each in app.processes.items() if groups.get((app.prefix, at)) != each.group]
            for endpoint in gone if settled else ():
                process = app.processes.pop(endpoint)
                self._abort_long_requests(process)
                app.gone_at = now
                self._apply(app, app.dispatcher.remove(process, now))
                process.close()
        self._serving = {ref.prefix for ref in refs if not ref.draining}
        proxied = {ref.prefix for ref in refs if messages.is_upstream(ref.app)}
        for ref in refs:
            app = self._app_at(ref.prefix)
            app.has_run = ref.prefix not in proxied
            group = groups[ref.prefix, ref.endpoint]
            process = app.processes.get(ref.endpoint) or self._connect(app, ref.endpoint, group)
            if ref.draining:
                app.dispatcher.drain(process)
            else:
                self._apply(app, app.dispatcher.add(process, ref.room, now))

    def _app_at(self, prefix: str) -> _App:
        if prefix not in self._apps:
            self._apps[prefix] = _App(prefix, self._memory.queued_max)
        return self._apps[prefix]

    def _publish(self, now: float) -> None:
        apps = self._apps.values()
        backends = tuple(Backend(it.prefix, None, it.has_run, not it.is_expected(now)) for it in apps)
        if backends != self.backends:
            self.backends = backends
            self.generation += 1

    def _connect(self, app: _App, endpoint: str, group: str) -> AppConnection:
        process = app.processes[endpoint] = AppConnection(
            self._loop, self._calls, endpoint, partial(self._on_reply, app, endpoint),
            partial(self._on_failure, app, endpoint), group,
        )  # fmt: skip
        return process

    def serve(self, request: Exchange, route: AppRoute) -> asyncio.Future[None]:
        """Start to forward a request. Return a future that is done when the app has no more to send."""
        answered = self._loop.create_future()
        message = app_request(request, route, self._own_origins, self._proxies)
        visit = _AppCall(self._app_at(route.app.prefix), route, request, message, answered)
        try:
            visit.claim = self._memory.admit(request, visit.app.bucket)
            if asks_for_stream(message):
                visit.stream_claim = Claim(self._memory.streams, STREAM_BYTES, visit.app.bucket)
        except TryAgain as error:
            visit.refuse(str(error))
            return answered
        if is_retryable(visit.request):
            self._submit(visit)
        else:
            self._begin_task(self._with_body(visit))
        return answered

    async def _with_body(self, visit: _AppCall) -> None:
        request = visit.request
        visit.body = body = BodyReader(visit.exchange, request.size, BODY_LIMITS)
        visit.body_claim = Claim(self._memory.buffers, 0, visit.app.bucket)
        try:
            request.data = await self._read_first_part(body, visit.body_claim)
        except HttpError as error:
            refuse(visit.exchange, error.status, TEXT_HEADERS, error.text)
            visit.settle()
            return
        request.more = not body.is_complete
        request.hold = True
        self._submit(visit)

    async def _read_first_part(self, body: BodyReader, claim: Claim) -> bytes:
        """Read the body bytes to forward with the request head: all of a small body, or the first part."""
        if body.is_complete:
            return b""
        # Buffer a small body completely, so that no app thread waits for a slow client.
        is_small = 0 < body.length <= PART_MAX_BYTES
        if is_small and (body.length <= PART_MIN_BYTES or claim.try_add(body.length)):
            return b"".join(await body.up_to(body.length - 1))
        return await body.next(PART_MIN_BYTES)

    def _submit(self, visit: _AppCall) -> None:
        app, now = visit.app, monotonic()
        try:
            if app.groups is not None:
                visit.group = group_of(visit.request, app.groups.hash_by, app.groups.groups)
        except BadRequest as error:
            refuse(visit.exchange, 400, TEXT_HEADERS, str(error))
            visit.settle()
            return
        visit.deadline = min(visit.deadline, now + _QUEUE_TIMEOUT_S)
        self._apply(app, app.dispatcher.submit(visit, visit.deadline, now))
        if self._timer is None:
            self._timer = self._loop.call_later(_POLL_MIN_S, self._poll_pools)

    def _poll_pools(self) -> None:
        self._timer = None
        now = monotonic()
        apps = list(self._apps.values())
        for app in apps:
            self._apply(app, app.dispatcher.tick(now))
        wake_at = min((at for app in apps if (at := app.dispatcher.wake_at()) is not None), default=None)
        # A request that was submitted in the meantime may have set the timer.
        if wake_at is not None and not self._timer:
            wait_s = min(max(_POLL_MIN_S, wake_at - now), _POLL_MAX_S)
            self._timer = self._loop.call_later(wait_s, self._poll_pools)

    def _apply(self, app: _App, effects: "Sequence[Effect[_AppCall, AppConnection]]") -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._send(effect.request, effect.worker)
            elif isinstance(effect, Probe):
                effect.worker.probe()
            else:
                self._detach(effect.request)
                self._failed(effect.request, effect.reason)

    def _send(self, visit: _AppCall, process: AppConnection) -> None:
        self._detach(visit)
        # Each attempt gets a new call number, so that late replies from a previous process are ignored.
        self._number += 1
        visit.request.call = self._number
        visit.process = process
        self._visits[self._number] = visit
        process.in_flight += 1
        if visit.request.data:
            process.enqueue_data(visit.request)
        else:
            process.enqueue(visit.request)

    def _detach(self, visit: _AppCall) -> None:
        if visit.window_open is not None:
            visit.window_open.set()
        if visit.process is not None:
            visit.process.in_flight -= 1
            visit.process = None
            del self._visits[visit.request.call]

    def _on_reply(self, app: _App, endpoint: str, reply: messages.AppTold) -> None:
        process = app.processes[endpoint]
        app.dispatcher.heard(process, reply.busy, monotonic())
        visits, on_item = self._visits, self._on_item
        for item in reply.items:
            visit = visits.get(item.call)
            # A process that was considered lost may resume after its requests were taken from it.
            if visit is not None and (not visit.has_slot or visit.pool.worker_of(visit) is process):
                on_item[type(item)](visit, item)
            elif item.call in self._tunnels:
                tunnel, _ = self._tunnels[item.call]
                tunnel.handle_item(item)
            elif type(item) is messages.AppHead and item.more:
                process.enqueue(messages.AppLeave(item.call))

    def _on_failure(self, app: _App, endpoint: str, why: str) -> None:
        """Disconnect from an app process after a timeout or bad reply, as messages may have been lost."""
        process = app.processes.get(endpoint)
        if process is None:
            return
        self._abort_long_requests(process)
        if app.dispatcher.states(process) == {LOST}:
            return
        _log.warning("%s: %s", endpoint, why)
        now = monotonic()
        self._apply(app, app.dispatcher.remove(process, now))
        # The balancer's next app list adds the process again.
        del app.processes[endpoint]
        app.gone_at = now
        process.close()
        self._table = 0

    def _on_head(self, visit: _AppCall, head: messages.AppHead) -> None:
        visit.is_answered = True
        if head.status == 101 and visit.request.websocket:
            self._open_tunnel(visit, head)
            return
        if head.status >= 400:
            visit.exchange.reason = "the app itself responded with this status"
        # For HEAD and 304, Content-Length does not describe the (empty) body that is sent.
        keeps_length = head.more or (not head.data and (visit.request.method == "HEAD" or head.status == 304))
        headers = filter_response_headers(head.headers, keeps_length=keeps_length)
        head.headers = visit.route.response_headers(head.status, headers)
        if head.more:
            self._leave_slot(visit)
            visit.is_stream = is_event_stream(head.headers)
            if not visit.is_stream:
                if visit.stream_claim is not None:
                    visit.stream_claim.release()
            elif not self._count_as_stream(visit) or self._is_ending:
                self._end_stream(visit)
            self._begin_task(self._stream(visit, head))
            return
        self._end(visit)
        headers, body = compress_whole(visit.exchange, head.status, head.headers, head.data)
        visit.exchange.response_bytes(head.status, headers, body)
        visit.settle()

    def _leave_slot(self, visit: _AppCall) -> None:
        """Give the slot of a transfer or stream to the next request. The pool then no longer knows it."""
        visit.has_slot = False
        visit.drop_first_part()
        self._apply(visit.app, visit.pool.ended(visit, monotonic()))

    def _count_as_stream(self, visit: _AppCall) -> bool:
        """Move a request to its site's budget for streams. Return False if that budget is used up."""
        if visit.stream_claim is None:
            visit.stream_claim = Claim(self._memory.streams, 0, visit.app.bucket)
            if not visit.stream_claim.try_add(STREAM_BYTES):
                return False
        assert visit.claim is not None
        visit.claim.release()
        return True

    def _end_stream(self, visit: _AppCall) -> None:
        """End an event stream without an error, if its client can reconnect."""
        if can_reconnect(visit.request.method):
            self._leave(visit, messages.AppPart(visit.request.call, b"", more=False))

    def _on_held(self, visit: _AppCall, _: messages.AppHeld) -> None:
        visit.pool.began(visit)
        assert visit.process is not None
        visit.process.enqueue(messages.AppGo(visit.request.call))
        if visit.request.more:
            self._leave_slot(visit)
            self._begin_task(self._upload(visit))

    def _on_refused(self, visit: _AppCall, _: messages.AppRefused) -> None:
        if not visit.has_slot:
            self._lose(visit)
            return
        effects, failure = visit.pool.refused(visit, monotonic()), Fail(visit, LOST)
        # The pool has given up, but the request never ran, so it can still wait.
        may_wait = failure in effects and visit.app.groups is not None
        self._apply(visit.app, [it for it in effects if not (may_wait and it == failure)])
        if may_wait:
            self._detach(visit)
            self._submit(visit)

    def _on_taken(self, visit: _AppCall, _: messages.AppTaken) -> None:
        if visit.unacked and visit.window_open is not None:
            visit.unacked.popleft()
            visit.window_open.set()

    def _on_part(self, visit: _AppCall, part: messages.AppPart) -> None:
        if visit.waiting is not None and not visit.waiting.done():
            visit.waiting.set_result(part)
            if not part.more:
                self._end(visit)

    def _end(self, visit: _AppCall) -> None:
        if visit.watch is not None:
            visit.watch.cancel()
        self._detach(visit)
        self._apply(visit.app, visit.pool.ended(visit, monotonic()))

    def _failed(self, visit: _AppCall, reason: str) -> None:
        """Fail a request that no process will handle, with 502 or 503."""
        visit.abort(Unreachable(f"a process of the app at {visit.app.prefix} was lost"))
        if visit.watch is not None:
            visit.watch.cancel()
        if visit.is_answered:
            # The response has already started, so `_stream` aborts it.
            return
        visit.is_answered = True
        if reason == LOST:
            method, path = visit.request.method, ascii(visit.request.path[:200])
            text = "the process of the app at %s was lost while handling this request"
            _log.warning("%s %s: " + text, method, path, visit.app.prefix)
            body = builtin_pages.page("Bad gateway", "<p>The app stopped responding during this request.</p>")
            visit.exchange.reason = "the app's process was lost while it handled this request"
            visit.exchange.response_str(502, PAGE_HEADERS, body)
            visit.settle()
        else:
            visit.refuse("The app has too many requests." if reason == FULL else "The app is not running.")

    async def _upload(self, visit: _AppCall) -> None:
        """Stream the rest of the request body to the app, with flow control."""
        body, visit.window_open = visit.body, asyncio.Event()
        assert body is not None
        try:
            with Claim(self._memory.buffers, 0, visit.app.bucket) as claim:
                size = PartSize(claim)
                while visit.is_with_app() and not body.is_complete:
                    part = await body.next(size.size_bytes)
                    if visit.process is not None:
                        visit.unacked.append(len(part))
                        visit.process.enqueue_data(AppBody(visit.request.call, part, not body.is_complete))
                    while visit.is_with_app() and sum(visit.unacked) >= 2 * size.size_bytes:
                        visit.window_open.clear()
                        await visit.window_open.wait()
                    size.moved(len(part))
                    del part  # The wait for the next part can be long.
            await body.drain()
        except HttpError as error:
            if visit.process is not None:
                self._leave(visit)
                if not visit.is_answered:
                    visit.is_answered = True
                    refuse(visit.exchange, error.status, TEXT_HEADERS, error.text)
                    visit.settle()

    def _request_part(self, visit: _AppCall, max_bytes: int) -> asyncio.Future[messages.AppPart | Exception]:
        waiting = visit.waiting = self._loop.create_future()
        if visit.process is None:
            waiting.set_result(visit.outcome)
        else:
            visit.process.enqueue(messages.AppNext(visit.request.call, max_bytes))
        return waiting

    async def _stream(self, visit: _AppCall, head: messages.AppHead) -> None:
        try:
            with Claim(self._memory.buffers, 0, visit.app.bucket) as claim:
                await self._relay_response(visit, head, PartSize(claim))
        except ClientGone:
            _log.debug("the client disconnected from the app at %s", visit.app.prefix)
        except DwsError as error:
            _log.warning("%s", error)
            explain(visit.exchange, 502, str(error))
        finally:
            visit.settle()
            if visit.process is not None:
                self._leave(visit)

    async def _relay_response(self, visit: _AppCall, head: messages.AppHead, size: PartSize) -> None:
        exchange = visit.exchange
        headers, encoder = compress_stream(exchange, head.status, head.headers, visit.app.bucket)
        part: messages.AppHead | messages.AppPart = head
        if any(name == "content-length" for name, _ in head.headers):
            # Most files fit into the socket's buffer, so they start with large parts.
            size.moved(PART_MAX_BYTES)
        with exchange.response_stream(head.status, headers) as stream:
            while part.more:
                # Only a fast visitor's next part is requested while this one is being sent.
                is_fast = size.size_bytes > PART_MIN_BYTES
                early = self._request_part(visit, size.size_bytes) if is_fast else None
                await stream.send_bytes(await encoder.encode(part.data, True) if encoder else part.data)
                sent_bytes, part.data = len(part.data), b""
                await exchange.connection.writer.drained()
                # An event stream would keep the memory for large parts while it is idle.
                if not visit.is_stream:
                    size.moved(sent_bytes)
                outcome = await (early or self._request_part(visit, size.size_bytes))
                if isinstance(outcome, Exception):
                    raise outcome
                if outcome.broken:
                    raise Unreachable(f"the app at {visit.app.prefix} aborted its response")
                part = outcome
            await stream.send_bytes(await encoder.encode(part.data, False) if encoder else part.data)

    def _open_tunnel(self, visit: _AppCall, head: messages.AppHead) -> None:
        self._count_as_stream(visit)
        assert visit.process is not None
        tunnel = Tunnel(visit.exchange, visit.process, head)
        self._end(visit)
        tunnel.process.in_flight += 1
        task = self._begin_task(tunnel.run())
        self._tunnels[head.call] = tunnel, task
        # Clean up in a callback, because the task may be cancelled before it starts.
        task.add_done_callback(lambda _: self._close_tunnel(visit))

    def _close_tunnel(self, visit: _AppCall) -> None:
        tunnel, _ = self._tunnels.pop(visit.request.call)
        tunnel.process.in_flight -= 1
        tunnel.close()
        visit.settle()

    def _abort_long_requests(self, process: AppConnection) -> None:
        for tunnel, task in self._tunnels.values():
            if tunnel.process is process:
                task.cancel()
        for visit in [it for it in self._visits.values() if it.process is process and not it.has_slot]:
            self._lose(visit)

    def _lose(self, visit: _AppCall) -> None:
        """Fail a transfer or stream that its process will not finish."""
        assert visit.process is not None
        visit.process.enqueue(messages.AppLeave(visit.request.call))
        self._detach(visit)
        self._failed(visit, LOST)

    async def _watch(self, visit: _AppCall) -> None:
        """Wait for the client to disconnect, then notify the app."""
        await visit.exchange.client_disconnect()
        visit.watch = None
        if visit.process is not None:
            visit.is_answered = True
            self._leave(visit)
        visit.settle()

    def _leave(self, visit: _AppCall, last_part: messages.AppPart | None = None) -> None:
        process, call = visit.process, visit.request.call
        self._end(visit)
        visit.abort(last_part or ClientGone())
        if process is not None:
            process.enqueue(messages.AppLeave(call))

    def _begin_task(self, work: Coroutine[object, None, None]) -> "asyncio.Task[None]":
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("internal error while forwarding a request to an app", exc_info=error)

    def ending(self) -> None:
        """Begin shutdown: end the event streams, which would otherwise never finish."""
        self._is_ending = True
        for visit in [it for it in self._visits.values() if it.is_stream]:
            self._end_stream(visit)

    def cancel_requests(self) -> None:
        for task in self._tasks:
            task.cancel()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # Cancelled tasks finish later, after the sockets are closed, and must not send anything then.
        for app in self._apps.values():
            for process in app.processes.values():
                process.close()
        self.cancel_requests()
