"""What the connections of a process share: the application, the time, and the rounds in which they work.

A fault in one request or connection costs no other one its answer. An application has

    async __rsgi__(scope, proto)     answers before it returns; both are the request's Exchange
    begin(scope, proto) -> bool      optional, tried first: True if it has answered or will, without a task
    access_log, replays              optional

What must not live here: the listening socket and the process's life (server.py).
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from email.utils import formatdate
from time import time
from typing import Any

from dws.http.access_log import AccessLog
from dws.http.connection import Connection, ResponseCache
from dws.http.exchange import Exchange
from dws.http.heads import ALLOW, TEXT_HEADERS
from dws.http.outlet import ClientGone

_log = logging.getLogger(__name__)


class Service:
    def __init__(self, app: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.connections: set[Connection] = set()
        self.tls: ssl.SSLContext | None = None
        """For the connections that come from now on."""
        self.access_log: AccessLog | None = getattr(app, "access_log", None)
        self.replays: ResponseCache | None = getattr(app, "replays", None)
        self._app = app
        self._begin: Callable[[Exchange, Exchange], bool] = getattr(app, "begin", lambda scope, proto: False)
        self._loop = loop
        self._due: list[Connection] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._date_s = 0.0
        self._end_of_head = b""
        self.tick(loop.time())

    @property
    def end_of_head(self) -> bytes:
        """The Date field and the empty line. A date from the last tick could be before a Last-Modified."""
        if (second := time() // 1) != self._date_s:
            self._date_s = second
            self._end_of_head = f"date: {formatdate(second, usegmt=True)}\r\n\r\n".encode()
        return self._end_of_head

    def tick(self, now: float) -> None:
        """At least once a second."""
        self.now = now
        for connection in list(self.connections):
            connection.tick(now)

    def schedule(self, connection: Connection) -> None:
        if not self._due:
            self._loop.call_soon(self._round)
        self._due.append(connection)

    def _round(self) -> None:
        """Python runs slower for a while after a system call. So the loop's reads come first, then the work
        on all of them, then all writes."""
        due, self._due = self._due, []
        for step in (Connection.advance, Connection.flush):
            for connection in due:
                try:
                    step(connection)
                except ConnectionError:
                    connection.abort()
                except Exception:
                    _log.exception("the connection of %s failed", connection.host)
                    connection.abort()

    def begin(self, exchange: Exchange) -> None:
        """Have it answered."""
        if (refusal := exchange.refusal) is not None:
            exchange.response_str(refusal.status, [*TEXT_HEADERS, ALLOW], f"{refusal.text}\n")
            return
        try:
            if self._begin(exchange, exchange):
                return
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
            exchange.fail()
            return
        task = self._loop.create_task(self._answer(exchange))
        # The loop itself holds its tasks weakly.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(self, exchange: Exchange) -> None:
        try:
            await self._app.__rsgi__(exchange, exchange)
            if exchange.stream is not None:
                exchange.stream.end()
        except ClientGone:
            _log.debug("%s left before its answer's end", exchange.client)
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
        finally:
            if not exchange.is_answered and exchange.connection.left.is_set():
                exchange.connection.abort()
            exchange.fail()
