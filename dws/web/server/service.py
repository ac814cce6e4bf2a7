"""The scheduler that runs a process's connections to one port, and passes their requests to the application.

An error in one request or connection does not affect the others. An application provides:

    async __rsgi__(scope, proto)     responds before it returns; both arguments are the request's exchange
    begin(scope, proto) -> bool      optional, tried first: True if it handles the request without a task
    begin_other_method(scope, proto) the same for a method that the parser does not know, which else gets 501
    access_log, request_log          optional
    admits(exchange, begin) -> bool  optional, asked before the others: if False, it responds or calls `begin`
"""

import asyncio
import logging
import mmap
import ssl
from collections.abc import Callable
from email.utils import formatdate
from time import time
from typing import Any, Final

from dws.protocol.limits import MIB
from dws.runtime.memory_budget import own_budget
from dws.web.server.budget import SharedBudget
from dws.web.server.connection import Connection
from dws.web.server.exchange import Exchange, RequestLog, ResponseLog
from dws.web.server.headers import ALLOW, TEXT_HEADERS
from dws.web.server.parser import OTHER_METHOD
from dws.web.server.writer import ClientGone

_log = logging.getLogger("dws.http.service")

#: How many connections may hold a large write buffer at the same time.
SPARE_BUFFERS: Final = 32
#: With more connections than this, idle ones are closed sooner. Each takes a file and up to about 100 KiB.
CROWDED_CONNECTIONS: Final = 1000
_CROWDED_IDLE_SHARE: Final = 1 / 6
_READ_MAX_BYTES: Final = MIB
#: One spare upload is allowed per this much of the memory budget, so most is left for guaranteed uploads.
_SPARE_UPLOAD_BYTES: Final = MIB // 2
_PARSE, _ADVANCE, _FLUSH = range(3)


class HttpService:
    def __init__(self, app: Any, loop: asyncio.AbstractEventLoop, label: str = "") -> None:
        self.label = label
        """Tells the application on which of its ports a request arrived. It is "" for the main port."""
        self.connections: set[Connection] = set()
        self.tls: ssl.SSLContext | None = None
        """The TLS context for new connections."""
        self.access_log: ResponseLog | None = getattr(app, "access_log", None)
        self.request_log: RequestLog | None = getattr(app, "request_log", None)
        self.spare_buffers = SharedBudget(SPARE_BUFFERS, "too many large writes")
        self.upload_windows = SharedBudget(own_budget().buffers_bytes // 2, "too many concurrent uploads")
        """The bytes that HTTP/2 clients may send ahead, beyond the initial window of each stream."""
        self.spare_uploads = SharedBudget(
            own_budget().requests_bytes // _SPARE_UPLOAD_BYTES, "too many uploads"
        )
        """The uploads that HTTP/2 connections may run beyond their guaranteed number."""
        # A mapping takes memory only as far as it is used.
        self.read_buffer = memoryview(mmap.mmap(-1, _READ_MAX_BYTES, mmap.MAP_PRIVATE))
        self._app = app
        self._begin: Callable[[Exchange, Exchange], bool] = getattr(app, "begin", lambda scope, proto: False)
        self._begin_other_method = getattr(app, "begin_other_method", lambda scope, proto: False)
        self._admits = getattr(app, "admits", None)
        self._loop = loop
        self._due: list[Connection] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._date_s = 0.0
        self._end_of_head = b""
        self.tick(loop.time())

    def end_of_head(self) -> bytes:
        """Return the bytes that end a response's headers: a current Date header and the blank line."""
        # Read the clock here, because the time of the last tick could precede a Last-Modified.
        if not 0.0 <= time() - self._date_s < 1.0:
            second = self._date_s = time() // 1
            self._end_of_head = f"date: {formatdate(second, usegmt=True)}\r\n\r\n".encode()
        return self._end_of_head

    def tick(self, now: float) -> None:
        """Update the clock and check connection timeouts. Must be called at least once a second."""
        self.now = now
        self.idle_share = _CROWDED_IDLE_SHARE if len(self.connections) > CROWDED_CONNECTIONS else 1.0
        for connection in list(self.connections):
            try:
                connection.tick(now)
            except Exception as error:
                _abort(connection, error)

    def schedule(self, connection: Connection) -> None:
        if not self._due:
            self._loop.call_soon(self._round)
        self._due.append(connection)

    def _round(self) -> None:
        """Parse the input of all connections with pending work, handle it, and then send all their output.

        Python runs faster while it repeats the same code, and slower for a while after each system call. So
        each stage is done for all connections before the next one begins.
        """
        due, self._due = self._due, []
        for stage in _PARSE, _ADVANCE, _FLUSH:
            for connection in due:
                try:
                    if stage == _FLUSH:
                        connection.flush()
                    elif connection.protocol is None:
                        continue
                    elif stage == _PARSE:
                        connection.protocol.parse()
                    else:
                        connection.protocol.advance()
                except Exception as error:
                    _abort(connection, error)

    def begin(self, exchange: Exchange) -> None:
        """Pass a request to the application, or send the error response if it could not be parsed."""
        refusal = exchange.refusal
        try:
            if self._admits is not None and not self._admits(exchange, self.begin):
                return
            if refusal is None and self._begin(exchange, exchange):
                return
            if refusal is OTHER_METHOD and self._begin_other_method(exchange, exchange):
                return
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
            exchange.fail()
            return
        if refusal is not None:
            exchange.keep_alive, exchange.reason = False, refusal.reason
            exchange.response_str(refusal.status, [*TEXT_HEADERS, ALLOW], f"{refusal.text}\n")
            return
        task = self._loop.create_task(self._respond(exchange))
        # The event loop holds only weak references to tasks.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, exchange: Exchange) -> None:
        try:
            await self._app.__rsgi__(exchange, exchange)
            if exchange.stream is not None:
                exchange.stream.end()
        except ClientGone:
            _log.debug("%s disconnected before the response was complete", exchange.client)
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
        finally:
            exchange.finish()


def _abort(connection: Connection, error: Exception) -> None:
    if not isinstance(error, ConnectionError):
        _log.error("internal error on the connection from %s", connection.host, exc_info=error)
    connection.abort()
