"""HTTP/1.1 on one connection. Its requests are handled in order, within memory and time limits.

Parsing pauses while a request body is not consumed, or while the client does not accept earlier responses.
"""

import asyncio
from collections import deque
from typing import Final

from dws.web.server.exchange import CONTINUE, Exchange
from dws.web.server.interfaces import IDLE_S, READ_BYTES, SLICE_BYTES, ClientConnection
from dws.web.server.parser import RequestParser
from dws.web.server.writer import PIECE_BYTES, ContentRange

#: The slices and requests that one connection may process before it yields to the others.
_TURN_STEPS: Final = range(64)


class Http1:
    """The `HttpProtocol` with which every connection begins, and the `Channel` of its exchanges."""

    def __init__(self, connection: ClientConnection, left: asyncio.Event) -> None:
        self.service, self.tls, self.writer = connection.service, connection.tls, connection.writer
        self.host, self.port = connection.host, connection.port
        self.left = left
        self.unparsed: deque[bytes] = deque()
        self.parser = RequestParser(self)
        self.keeps_alive = True
        self._connection = connection
        self._current: Exchange | None = None
        self._has_more = False
        self._is_ending = False
        self._is_lent = False

    # -- called by its exchanges ---------------------------------------------------------------------

    def send_continue(self) -> None:
        self.write(CONTINUE)

    def start_response(
        self, exchange: Exchange, lines: bytes, size_bytes: int | None, body: bytes | memoryview
    ) -> None:
        lines += exchange.extra_lines
        if size_bytes is None:
            if exchange.http_version == "1.1":
                lines += b"transfer-encoding: chunked\r\n"
            else:
                exchange.keep_alive = False
        if not (exchange.keep_alive and exchange.is_received):
            exchange.keep_alive = False
            lines += b"connection: close\r\n"
        elif exchange.http_version == "1.0":
            lines += b"connection: keep-alive\r\n"
        if len(body) < PIECE_BYTES:
            self.writer.add(b"".join((lines, self.service.end_of_head(), body)))
        else:
            self.writer.add(lines + self.service.end_of_head())
            self.writer.add(body)
        self._connection.wake()

    def write(self, data: bytes | memoryview | ContentRange) -> None:
        self.writer.add(data)
        self._connection.wake()

    def write_now(self, data: bytes | memoryview) -> bool:
        if self.writer.waiting_bytes or self.writer.is_blocked:
            self.write(data)
            return False
        self._connection.active_at = self.service.now
        self.writer.send(data)
        return not self.writer.is_blocked

    def uploaded_bytes(self, exchange: Exchange) -> int:
        return exchange.received_bytes

    def has_client_closed(self) -> bool:
        return self._connection.has_client_closed()

    def switch(self, exchange: Exchange) -> bool:
        return self.parser.switch(exchange)

    def lend_socket(self, exchange: Exchange) -> int | None:
        """Stop reading, and return a duplicate of the socket if its next bytes continue this body."""
        if self.unparsed or exchange.unread or self.parser.incoming is not exchange:
            return None
        descriptor = self._connection.lend_socket()
        self._is_lent = descriptor is not None
        return descriptor

    def take_socket_back(self, read_bytes: int, left_bytes: int) -> None:
        self._is_lent = False
        self.parser.skip_body(read_bytes, left_bytes)
        self._connection.wake()

    def wake(self) -> None:
        self._connection.wake()

    def truncate(self, exchange: Exchange, *, has_length: bool) -> None:
        exchange.keep_alive = False
        if not has_length and exchange.http_version == "1.0":
            # Here a normal close marks the end of the body, so it would look complete.
            self._connection.reset()

    def abort(self) -> None:
        self._connection.abort()

    def reset(self) -> None:
        self._connection.reset()

    # -- called by the connection --------------------------------------------------------------------

    def room_bytes(self) -> int:
        if self.unparsed or self._is_lent:
            return 0
        if (current := self.parser.incoming) is None:
            return READ_BYTES
        return 0 if current.unread and _is_full(current) else max(READ_BYTES, current.wanted_bytes)

    def receive(self, data: bytes | memoryview) -> bool:
        if self.parser.is_switched and not self.unparsed and (current := self.parser.incoming) is not None:
            # The bytes need no parsing, and the scheduler has to act only if they stay in the exchange.
            current.add_body(bytes(data))
            return bool(current.unread)
        if len(data) <= SLICE_BYTES:
            self.unparsed.append(bytes(data))
            return True
        # Bytes that are known to belong to a body contain no requests, so they need no slicing.
        body_bytes = 0 if self.unparsed else self.parser.feed_body(data)
        starts = range(body_bytes, len(data), SLICE_BYTES)
        self.unparsed.extend(bytes(data[start : start + SLICE_BYTES]) for start in starts)
        return True

    def parse(self) -> None:
        """Parse the first slice of input if the connection is between requests. `advance` does the rest."""
        if self.unparsed and self._current is None and not self.parser.requests:
            self._feed()

    def _feed(self) -> None:
        if rest := self.parser.feed(self.unparsed.popleft()):
            self.unparsed.appendleft(rest)

    def advance(self) -> None:
        """Parse buffered input and start each request once the previous one has its response."""
        requests, connection = self.parser.requests, self._connection
        self._has_more = False
        for _ in _TURN_STEPS:
            current = self._current
            if current is not None and current.is_answered:
                if not current.keep_alive:
                    connection.stop_input()
                current = self._current = None
            if requests:
                if current is not None:
                    return
                if self.writer.waiting_bytes >= PIECE_BYTES:
                    break
                self._current = current = requests.popleft()
                if not self.keeps_alive:
                    current.keep_alive = False
                self.service.begin(current)
            elif self.unparsed:
                if current is not None and (_is_full(current) or current.may_switch):
                    return
                self._feed()
            else:
                if connection.is_at_eof:
                    self.parser.end()
                    self.left.set()
                if current is None and (connection.is_at_eof or self._is_ending):
                    connection.stop_input()
                return
        self._has_more = True

    def flush(self) -> bool:
        return self._has_more or (self._current is not None and self._current.is_answered)

    def tick(self, now: float) -> None:
        connection, idle_s = self._connection, IDLE_S * self.service.idle_share
        if now - connection.active_at > idle_s and (self._current is None or connection.is_at_eof):
            connection.stop_input()
            connection.wake()

    def end(self) -> None:
        self._is_ending, self.keeps_alive = True, False
        if self.parser.is_switched:
            # After a protocol switch, the response lasts until the input ends.
            self.parser.end()
        if self._current is not None:
            self._current.keep_alive = False

    def stop(self) -> None:
        if self._current is not None:
            self._current.is_answered = True
            self._current = None
        self.parser.end()
        self.parser.requests.clear()
        self.unparsed.clear()


def _is_full(exchange: Exchange) -> bool:
    """Return True if the handler must take the buffered part of the body before more is read."""
    return len(exchange.unread) >= max(READ_BYTES, exchange.wanted_bytes)
