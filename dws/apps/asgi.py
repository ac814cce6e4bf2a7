"""Runs an ASGI 3 app (HTTP, WebSocket and lifespan) on a dedicated event loop and thread.

Guarantees
  - `begin` returns immediately. Every request ends with a response, an abort or a client disconnect.
  - Requests share no context variables, neither with each other nor with their caller.
  - `start` and `stop` return within a time limit, whatever the app does.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeout
from contextvars import Context
from typing import Any, Final

from dws.apps.asgi_calls import HttpCall, Message, WebSocketCall
from dws.apps.exchange import AppExchange
from dws.errors import ConfigError
from dws.protocol.addresses import split_netloc

_log = logging.getLogger("dws.app")

#: With spec 2.4, frameworks would notice a client disconnect only when they send, not while they wait.
_HTTP: Final = {"version": "3.0", "spec_version": "2.3"}
_LIFESPAN: Final = {"version": "3.0", "spec_version": "2.0"}

#: The startup timeout is long because some apps load a model first.
_START_TIMEOUT_S: Final = 600.0
#: Shutdown timeouts: for running requests, for cancelled requests, and for the app's lifespan shutdown.
_FINISH_S: Final = 5.0
_CANCEL_S: Final = 2.0
_SHUTDOWN_S: Final = 10.0


class Asgi:
    """Runs an ASGI app. `name` appears in logs, `server` is the listening host and port, and `threads` is the
    size of the event loop's default executor."""

    def __init__(
        self, app: Callable[..., Awaitable[None]], name: str, server: tuple[str, int], threads: int
    ) -> None:
        self._app = app
        self._name = name
        self._server = server
        import uvloop  # WSGI workers import this module too, but do not need the library

        self._loop = uvloop.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(threads, thread_name_prefix=f"app-{name}"))
        self._pending: deque[AppExchange] = deque()
        self._is_scheduled = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._lifespan = _Lifespan(app, name)
        self._stopped = asyncio.Event()
        # A daemon thread, because an app may block its loop forever.
        self._thread = threading.Thread(target=self._run, name=f"app-{name}", daemon=True)

    def start(self) -> None:
        """Start the app and wait until it is ready. Raises ConfigError if its startup fails or times out."""
        self._thread.start()
        try:
            self._lifespan.started.result(_START_TIMEOUT_S)
        except FutureTimeout:
            self.stop()
            raise ConfigError(f"app {self._name} was not ready within {_START_TIMEOUT_S:g} s") from None
        except ConfigError:
            self.stop()
            raise

    def begin(self, exchange: AppExchange) -> None:
        """Queue a request for the app. Safe to call from any thread."""
        self._pending.append(exchange)
        if not self._is_scheduled:
            # One wakeup serves all queued requests: a wakeup costs more than the rest of a short request.
            self._is_scheduled = True
            self._loop.call_soon_threadsafe(self._begin_all)

    def soon(self, call: Callable[[], None]) -> None:
        """Schedule `call` on the app's event loop."""
        self._loop.call_soon_threadsafe(call)

    def stop(self) -> None:
        """Give running requests a short time to finish, then run the app's lifespan shutdown."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopped.set)
            self._thread.join(_FINISH_S + _CANCEL_S + _SHUTDOWN_S + _CANCEL_S)
            if self._thread.is_alive():
                _log.error("app %s: its event loop is blocked; skipping the clean shutdown", self._name)

    # The methods below run in the event loop's thread.

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        main = self._loop.create_task(self._main())
        while not main.done():
            try:
                self._loop.run_until_complete(main)
            except (SystemExit, KeyboardInterrupt):
                # If one of the app's tasks raises these, asyncio propagates them and stops the loop.
                _log.exception("app %s: a background task raised SystemExit or KeyboardInterrupt", self._name)
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()

    async def _main(self) -> None:
        lifespan = asyncio.create_task(self._lifespan.run(), context=Context())
        await self._stopped.wait()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_FINISH_S)
        await _cancel_all(self._tasks)
        self._lifespan.shut_down()
        await asyncio.wait([lifespan], timeout=_SHUTDOWN_S)
        # Also cancel any background tasks that the app left running.
        await _cancel_all(asyncio.all_tasks() - {asyncio.current_task()})

    def _begin_all(self) -> None:
        # Clear the flag first: a request that arrives later is either seen below or schedules a new call.
        self._is_scheduled = False
        while self._pending:
            self._tasks.add(self._loop.create_task(self._handle(self._pending.popleft()), context=Context()))

    async def _handle(self, exchange: AppExchange) -> None:
        call = (WebSocketCall if exchange.request.websocket else HttpCall)(exchange, self._name)
        try:
            await call.run(self._app, self._scope(exchange))
        except BaseException as error:  # including SystemExit, which would stop the loop
            call.fail(error)
        finally:
            self._tasks.discard(asyncio.current_task())

    def _scope(self, exchange: AppExchange) -> Message:
        request = exchange.request
        headers = [
            (name.lower().encode("latin-1", "replace"), value.encode("latin-1", "replace"))
            for name, value in request.headers
        ]
        if request.host and b"host" not in dict(headers):  # HTTP/2 has no Host header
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
        if self._lifespan.is_supported:
            scope["state"] = self._lifespan.state.copy()
        return scope


async def _cancel_all(tasks: "set[asyncio.Task[Any]]") -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_CANCEL_S)


class _Lifespan:
    """Runs the ASGI lifespan protocol. Many apps do not support it and raise an exception instead."""

    def __init__(self, app: Callable[..., Awaitable[None]], name: str) -> None:
        self.state: dict[str, Any] = {}
        self.started: Future[None] = Future()
        """Resolves when the app is ready for requests, or fails with ConfigError."""
        self.is_supported = False
        self._app = app
        self._name = name
        self._ends = asyncio.Event()
        self._startup_sent = False

    async def run(self) -> None:
        scope = {"type": "lifespan", "asgi": _LIFESPAN.copy(), "state": self.state}
        try:
            await self._app(scope, self._receive, self._send)
        except BaseException as error:
            if self.is_supported:
                _log.error("app %s: the lifespan handler failed", self._name, exc_info=error)
            elif not self.started.done():
                # ASGI says to continue. An exception after lifespan.startup may be a real failure, so warn.
                level = logging.WARNING if self._startup_sent else logging.INFO
                _log.log(level, "app %s: assuming no lifespan support: it raised %r", self._name, error)
        if not self.started.done():
            self.started.set_result(None)

    def shut_down(self) -> None:
        self._ends.set()

    async def _receive(self) -> Message:
        if not self._startup_sent:
            self._startup_sent = True
            return {"type": "lifespan.startup"}
        await self._ends.wait()
        return {"type": "lifespan.shutdown"}

    async def _send(self, message: Message) -> None:
        kind = message["type"]
        if kind == "lifespan.startup.complete":
            self.is_supported = True
            if not self.started.done():
                self.started.set_result(None)
        elif kind == "lifespan.startup.failed":
            text = str(message.get("message", "")).strip() or "no reason given"
            _log.error("app %s: startup failed: %s", self._name, text)
            if not self.started.done():
                # Frameworks send a traceback, and its last line is the error message.
                self.started.set_exception(
                    ConfigError(f"app {self._name}: startup failed: {text.splitlines()[-1]}")
                )
        elif kind == "lifespan.shutdown.failed":
            _log.error("app %s: shutdown failed: %s", self._name, message.get("message", ""))
        elif kind != "lifespan.shutdown.complete":
            raise RuntimeError(f"invalid ASGI lifespan message type: {kind}")
