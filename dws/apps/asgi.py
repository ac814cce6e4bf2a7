"""ASGI apps (version 3, HTTP), called in an event loop of their own.

What lives here: the loop and its thread, the app's lifespan, and the messages of each request. What must not:
the rules of answers (reply.py), and sockets. There are no WebSockets.

Guarantees
  - `begin` returns at once, and each request that comes in is answered, broken off, or left by its visitor.
  - Requests share no context variables, neither with each other nor with their caller.
  - `start` and `stop` end within a bound, whatever the app does.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as TooLong
from contextvars import Context
from typing import Any, Final, TypeVar

from dws.addresses import split_netloc
from dws.apps.exchange import Exchange, Gone
from dws.apps.reply import PART_BYTES, WAIT_MOST_S, BadAnswer, Reply, as_bytes, checked_headers, cut
from dws.errors import ConfigError

_log = logging.getLogger("dws.app")

_T = TypeVar("_T")
_Message = dict[str, Any]

#: With 2.4 frameworks would notice that a visitor has left only when they send, and not while they wait.
_HTTP: Final = {"version": "3.0", "spec_version": "2.3"}
_LIFESPAN: Final = {"version": "3.0", "spec_version": "2.0"}

#: Parts that an app may send after the last that counts. More come from one that streams without end.
_IGNORED_MAX: Final = 100

#: Some apps load a model before they are ready.
_START_MOST_S: Final = 600.0
#: At the end: for requests that still run, for those that were then cancelled, for the app's own shutdown.
_FINISH_S: Final = 5.0
_CANCEL_S: Final = 2.0
_SHUTDOWN_S: Final = 10.0


class Asgi:
    """app: the callable. name: for the log. server: host and port that it is reached at.
    threads: for what the app has asyncio run in threads."""

    def __init__(
        self, app: Callable[..., Awaitable[None]], name: str, server: tuple[str, int], threads: int
    ) -> None:
        self._app = app
        self._name = name
        self._server = server
        self._loop = _new_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(threads, thread_name_prefix=f"app-{name}"))
        self._begun: deque[Exchange] = deque()
        self._is_called = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._lifespan = _Lifespan(app, name)
        self._stopped = asyncio.Event()
        # Not waited for at exit: an app may block its loop for ever.
        self._thread = threading.Thread(target=self._run, name=f"app-{name}", daemon=True)

    def start(self) -> None:
        """Returns when the app is ready. Raises ConfigError, with the app's own message, if it cannot be."""
        self._thread.start()
        try:
            self._lifespan.started.result(_START_MOST_S)
        except TooLong:
            self.stop()
            raise ConfigError(f"app {self._name} was not ready within {_START_MOST_S:g} s") from None
        except ConfigError:
            self.stop()
            raise

    def begin(self, exchange: Exchange) -> None:
        """Have the app answer. Called in any thread."""
        self._begun.append(exchange)
        if not self._is_called:
            # One call for all that come until it is run: each costs more than all else of a short request.
            self._is_called = True
            self._loop.call_soon_threadsafe(self._begin_all)

    def soon(self, call: Callable[[], None]) -> None:
        """Have this called by the loop, as soon as a task lets it."""
        self._loop.call_soon_threadsafe(call)

    def stop(self) -> None:
        """Requests that still run have a moment to end; then the app may clean up."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopped.set)
            self._thread.join(_FINISH_S + _CANCEL_S + _SHUTDOWN_S + _CANCEL_S)
            if self._thread.is_alive():
                _log.error("app %s: it blocks its event loop: left as it is", self._name)

    # -- in the loop's thread ---------------------------------------------------------------------

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        main = self._loop.create_task(self._live())
        while not main.done():
            try:
                self._loop.run_until_complete(main)
            except (SystemExit, KeyboardInterrupt):
                # Of a task that the app made: asyncio lets these two through, and stops.
                _log.exception("app %s: a task of its own ended with this", self._name)
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()

    async def _live(self) -> None:
        lifespan = asyncio.create_task(self._lifespan.run(), context=Context())
        await self._stopped.wait()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_FINISH_S)
        await _cancelled(self._tasks)
        self._lifespan.shut_down()
        await asyncio.wait([lifespan], timeout=_SHUTDOWN_S)
        # What the app has begun and forgotten, too.
        await _cancelled(asyncio.all_tasks() - {asyncio.current_task()})

    def _begin_all(self) -> None:
        # First: a request that comes from here on is seen below, or has a call of its own.
        self._is_called = False
        while self._begun:
            self._tasks.add(self._loop.create_task(self._answer(self._begun.popleft()), context=Context()))

    async def _answer(self, exchange: Exchange) -> None:
        call = _Call(exchange, self._name)
        try:
            await self._app(self._scope(exchange), call.receive, call.send_message)
            call.check_end()
        except BaseException as error:  # SystemExit too: it would end the loop
            call.fail(error)
        finally:
            self._tasks.discard(asyncio.current_task())

    def _scope(self, exchange: Exchange) -> _Message:
        request = exchange.request
        headers = [
            (name.lower().encode("latin-1", "replace"), value.encode("latin-1", "replace"))
            for name, value in request.headers
        ]
        if request.host and b"host" not in dict(headers):  # HTTP/2 has it elsewhere
            headers.insert(0, (b"host", request.host.encode("latin-1", "replace")))
        address, port = split_netloc(request.client)
        scope = {
            "type": "http",
            "asgi": _HTTP.copy(),
            "http_version": "1.1",
            "method": request.method,
            "scheme": request.scheme,
            "path": request.root + request.path,
            "query_string": request.query.encode(),
            "root_path": request.root,
            "headers": headers,
            "client": (address, int(port or 0)) if address else None,
            "server": self._server,
        }
        if request.raw_path:
            scope["raw_path"] = request.raw_path.encode()
        if self._lifespan.is_there:
            scope["state"] = self._lifespan.state.copy()
        return scope


def _new_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


async def _cancelled(tasks: "set[asyncio.Task[Any]]") -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_CANCEL_S)


class _Lifespan:
    """The app's start and end, if it knows of them. Many apps know of requests alone, and then raise."""

    def __init__(self, app: Callable[..., Awaitable[None]], name: str) -> None:
        self.state: dict[str, Any] = {}
        self.started: Future[None] = Future()
        """Done when requests may come. Fails with ConfigError."""
        self.is_there = False
        self._app = app
        self._name = name
        self._ends = asyncio.Event()
        self._is_told = False

    async def run(self) -> None:
        scope = {"type": "lifespan", "asgi": _LIFESPAN.copy(), "state": self.state}
        try:
            await self._app(scope, self._receive, self._send)
        except BaseException as error:
            if self.is_there:
                _log.error("app %s: its lifespan failed", self._name, exc_info=error)
            elif not self.started.done():
                # The standard has it go on. Raised after it was told to start, it may be its own failure.
                level = logging.WARNING if self._is_told else logging.INFO
                _log.log(level, "app %s: taken to have no lifespan, since it raised %r", self._name, error)
        if not self.started.done():
            self.started.set_result(None)

    def shut_down(self) -> None:
        self._ends.set()

    async def _receive(self) -> _Message:
        if not self._is_told:
            self._is_told = True
            return {"type": "lifespan.startup"}
        await self._ends.wait()
        return {"type": "lifespan.shutdown"}

    async def _send(self, message: _Message) -> None:
        kind = message["type"]
        if kind == "lifespan.startup.complete":
            self.is_there = True
            if not self.started.done():
                self.started.set_result(None)
        elif kind == "lifespan.startup.failed":
            text = str(message.get("message", "")).strip() or "it gave no reason"
            _log.error("app %s: its startup failed: %s", self._name, text)
            if not self.started.done():
                # Frameworks send a traceback, whose last line says it.
                self.started.set_exception(
                    ConfigError(f"app {self._name}: its startup failed: {text.splitlines()[-1]}")
                )
        elif kind == "lifespan.shutdown.failed":
            _log.error("app %s: its shutdown failed: %s", self._name, message.get("message", ""))
        elif kind != "lifespan.shutdown.complete":
            raise RuntimeError(f"{kind} is no message of a lifespan")


class _Call(Reply):
    """One request's messages, and the waits of its task for the visitor."""

    def __init__(self, exchange: Exchange, app_name: str) -> None:
        super().__init__(exchange, app_name)
        self._has_read = False
        self._ignored = 0
        self._waiting: list[asyncio.Future[None]] | None = None

    async def receive(self) -> _Message:
        exchange = self.exchange
        if not self._has_read:
            try:
                part = exchange.receive()
                if part is None:
                    part = await self._soon(exchange.receive)
            except Gone:
                return {"type": "http.disconnect"}
            self._has_read = not (part and exchange.request.more)
            return {"type": "http.request", "body": part, "more_body": not self._has_read}
        await self._until(self._is_done)
        return {"type": "http.disconnect"}

    def _is_done(self) -> bool | None:
        return self.exchange.is_gone or self.exchange.ended or None

    async def send_message(self, message: _Message) -> None:
        kind = message["type"]
        if kind == "http.response.start":
            if self.status:
                raise BadAnswer("it sent http.response.start again")
            status = message["status"]
            if not isinstance(status, int) or not 200 <= status <= 999:
                raise BadAnswer(f"its status is {status!r}: wanted a number like 200")
            self.begin(int(status), *checked_headers(_decoded(message.get("headers", ()))))
        elif kind != "http.response.body":
            raise BadAnswer(f"it sent {kind}, which is not supported here")
        elif not self.status:
            raise BadAnswer("it sent http.response.body before http.response.start")
        else:
            part = as_bytes(message.get("body", b""))
            more = bool(message.get("more_body", False))
            try:
                await self._take(part, more)
            except Gone:
                # An app that has answered goes on with its background work. One that streams must end.
                if more:
                    raise

    async def _take(self, part: bytes, more: bool) -> None:
        if self.exchange.ended:
            self._ignore(part)
        elif not more and len(part) <= PART_BYTES:
            self.send_all(part)
        elif not part:
            self.flush()
        else:
            if not more:
                self.expect(len(part))
            for piece in cut(part):
                if not self.send(piece):
                    await self._soon(self._has_room)
            if not more:
                self.finish()
        if not more:
            self.is_over = True
        if self._is_done():
            self._look()  # for a task that waits for the end
        if more:
            await asyncio.sleep(0)  # other requests have their turn, however fast this visitor is

    def _ignore(self, part: bytes) -> None:
        """HEAD, or more than the length; or the app had said that there was no more."""
        if part:
            self.send(part)
        self._ignored += 1
        if self._ignored > _IGNORED_MAX:
            raise Gone("nobody takes more of this answer")

    def _has_room(self) -> bool | None:
        return self.exchange.has_room() or None

    def check_end(self) -> None:
        """The app has returned."""
        if self.exchange.ended:
            return
        if self.exchange.is_gone:
            raise Gone
        if not self.status:
            raise BadAnswer("the app returned without an answer: it sent no http.response.start")
        raise BadAnswer("the app returned before its answer ended: wanted a last http.response.body")

    async def _soon(self, look: Callable[[], _T | None]) -> _T:
        """What `look` finds, unless the client stalls or leaves. Raises Gone."""
        try:
            async with asyncio.timeout(WAIT_MOST_S):
                return await self._until(look)
        except TimeoutError:
            raise Gone(f"nothing was heard of the visitor for {WAIT_MOST_S:g} s") from None

    async def _until(self, look: Callable[[], _T | None]) -> _T:
        """What `look` finds, as soon as it is not None."""
        loop = asyncio.get_running_loop()
        if self._waiting is None:
            self._waiting = []
            self.exchange.watch(lambda: _tell(loop, self._look))
        while (found := look()) is None:
            moved = loop.create_future()
            self._waiting.append(moved)
            await moved
        return found

    def _look(self) -> None:
        if self._waiting:
            for moved in self._waiting:
                if not moved.done():
                    moved.set_result(None)
            self._waiting.clear()


def _tell(loop: asyncio.AbstractEventLoop, look: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(look)
    except RuntimeError:
        pass  # the app was stopped, and the loop is closed


def _decoded(headers: Any) -> list[tuple[str, str]]:
    try:
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
    except (TypeError, ValueError, AttributeError):
        raise BadAnswer("its headers are no list of pairs of bytes, (name, value)") from None
