"""One HTTP connection. Its requests are handled in order, within memory and time limits.

Reading pauses while a request body is not consumed, or while the client does not accept earlier responses.
"""

import asyncio
import logging
import select
import ssl
import struct
from collections import deque
from itertools import pairwise
from socket import SO_LINGER, SOL_SOCKET
from typing import Final, Protocol, cast

from dws.httpd.exchange import Exchange, ServerContext
from dws.httpd.headers import HttpError
from dws.httpd.parser import RequestParser
from dws.httpd.tls import Tls
from dws.httpd.writer import PIECE_BYTES, ResponseWriter
from dws.protocol.limits import KIB
from patterns.address import bracketed

_log = logging.getLogger("dws.http.connection")

#: The timeout for a TLS handshake plus request head, for the next head on a keep-alive connection, and for a
#: response to a client that has closed its side.
IDLE_S: Final = 10.0
#: How long input is discarded after the last response, which a TCP reset could destroy (RFC 9112, 9.6).
LINGER_S: Final = 5.0
_SHUTDOWN_LINGER_S: Final = 0.5
#: Input is parsed in slices of this size, which limits the number of queued pipelined requests.
_SLICE_BYTES: Final = 16 * KIB
#: Parsing pauses while this much of a request body is buffered. It is the size of one read in uvloop.
_UNREAD_MAX_BYTES: Final = 250 * KIB
#: The slices and requests that one connection may process before it yields to the others.
_TURN_STEPS: Final = range(64)
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_PLAIN_HTTP: Final = "plain HTTP request sent to an HTTPS port; use a URL that starts with https://"


class Scheduler(ServerContext, Protocol):
    """The interface that a connection needs from the process-wide scheduler of HTTP connections."""

    now: float
    tls: ssl.SSLContext | None
    connections: "set[Connection]"

    def schedule(self, connection: "Connection") -> None: ...
    def begin(self, exchange: Exchange) -> None: ...


class Connection(asyncio.Protocol):
    """The asyncio protocol for one client, given its socket descriptor and the client's host and port.

    Transport callbacks only buffer input. The scheduler in service.py calls `advance` and `flush` to do the
    remaining work.
    """

    writer: ResponseWriter

    def __init__(self, service: Scheduler, socket: int, host: str, port: int) -> None:
        self.service = service
        self.host = bracketed(host)
        self.port = port
        self.tls = Tls(service.tls) if service.tls is not None else None
        self.left = asyncio.Event()
        self._socket = socket
        self._parser = RequestParser(self)
        self._unparsed: deque[bytes] = deque()
        self._current: Exchange | None = None
        #: The time of the last output. Input does not count, because a client could send a head very slowly.
        self._active_at = service.now
        self._is_due = False
        self._has_more = False
        self._is_paused = False
        self._is_at_eof = False
        self._is_ending = False
        self._is_closing = False
        self._is_lingering = False

    # -- called by the transport ---------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.writer = ResponseWriter(self._transport, self._socket, self.tls)
        self.service.connections.add(self)

    def connection_lost(self, _: Exception | None) -> None:
        self.service.connections.discard(self)
        self._stop_input()
        self.writer.discard()
        self.left.set()

    def data_received(self, data: bytes) -> None:
        # A TLS client can keep sending after its close_notify. OpenSSL would buffer those bytes forever.
        if self._is_closing or self._is_at_eof:
            return
        if self.tls is not None:
            data = self._decrypted(self.tls, data)
        if len(data) > _SLICE_BYTES:
            # Bytes that are known to belong to a body contain no requests, so they need no slicing.
            body_bytes = self._parser.body_left_bytes - sum(map(len, self._unparsed))
            first_bytes = max(_SLICE_BYTES, min(body_bytes, _UNREAD_MAX_BYTES))
            starts = [0, *range(first_bytes, len(data), _SLICE_BYTES), len(data)]
            self._unparsed.extend(data[start:end] for start, end in pairwise(starts))
            self._pause(True)
        elif data:
            self._unparsed.append(data)
        self.wake()

    def eof_received(self) -> bool:
        """Handle a half-close. The connection stays open, because the client may still read responses."""
        self._is_at_eof = True
        self._active_at = self.service.now
        self.wake()
        return True

    def pause_writing(self) -> None:
        self.writer.is_blocked = True

    def resume_writing(self) -> None:
        self.writer.unblock()
        self._active_at = self.service.now
        self.wake()

    def _decrypted(self, tls: Tls, data: bytes) -> bytes:
        if not tls.is_begun and data[:1].isalpha():
            self.tls = self.writer.tls = None
            self._parser.refuse(HttpError(400, _PLAIN_HTTP))
            return b""
        try:
            data = tls.decrypt(data)
        except ssl.SSLError as error:
            _log.debug("TLS with %s failed: %s", self.host, error)
            self._transport.write(tls.pending())
            self.abort()
            return b""
        self._transport.write(tls.pending())
        if tls.has_ended:
            self.eof_received()
        return data

    # -- called by its exchanges ---------------------------------------------------------------------

    def write(self, data: bytes | memoryview) -> None:
        self.writer.add(data)
        if not self._is_due:
            self.wake()

    def has_client_closed(self) -> bool:
        """Return True if the client has closed or reset its side of the connection.

        The transport reports a close only after everything before it has been read, and not at all while
        reading is paused. The kernel knows earlier, so this asks the kernel.
        """
        if self._is_at_eof or self._transport.is_closing():
            return True
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        return bool(poll.poll(0))

    def switch(self, exchange: Exchange) -> bool:
        return self._parser.switch(exchange)

    def wake(self) -> None:
        """Ask the scheduler to process this connection's input and output in its next batch."""
        if not self._is_due:
            self._is_due = True
            self.service.schedule(self)

    # -- called by the service -----------------------------------------------------------------------

    def parse(self) -> None:
        """Parse the first slice of input if the connection is between requests. `advance` does the rest."""
        if self._unparsed and self._current is None and not self._parser.requests:
            self._parser.feed(self._unparsed.popleft())

    def advance(self) -> None:
        """Parse buffered input and start each request once the previous one has its response."""
        requests = self._parser.requests
        self._has_more = False
        for _ in _TURN_STEPS:
            current = self._current
            if current is not None and current.is_answered:
                if not current.keep_alive:
                    self._stop_input()
                current = self._current = None
            if requests:
                if current is not None:
                    return
                if self.writer.waiting_bytes >= PIECE_BYTES:
                    break
                self._current = current = requests.popleft()
                if self._is_ending:
                    current.keep_alive = False
                self.service.begin(current)
            elif self._unparsed:
                if current is not None and len(current.unread) >= _UNREAD_MAX_BYTES:
                    return
                self._parser.feed(self._unparsed.popleft())
            else:
                if self._is_at_eof:
                    self._parser.end()
                    self.left.set()
                if current is None and (self._is_at_eof or self._is_ending):
                    self._stop_input()
                return
        self._has_more = True

    def flush(self) -> None:
        """Send buffered output, then resume reading, wait or close the connection."""
        self._is_due = False
        writer = self.writer
        if writer.waiting_bytes:
            self._active_at = self.service.now
            writer.flush()
        if self._unparsed or self._is_paused:
            self._pause(bool(self._unparsed))
        if writer.is_blocked:
            return
        current = self._current
        if writer.waiting_bytes or self._has_more or (current is not None and current.is_answered):
            self.wake()
        elif self._is_closing:
            self._linger()

    def tick(self, now: float) -> None:
        """Close the connection if the client has exceeded a timeout."""
        if self._transport.is_closing():
            return
        idle_s = now - self._active_at
        if self.writer.is_blocked:
            if self.writer.is_stalled(now):
                self.abort()
        elif self._is_lingering:
            if idle_s > (_SHUTDOWN_LINGER_S if self._is_ending else LINGER_S):
                self.abort()
        elif idle_s > IDLE_S and (self._current is None or self._is_at_eof):
            self._stop_input()
            self.wake()

    def end(self) -> None:
        """Close the connection after the response in progress."""
        self._is_ending = True
        if self._parser.is_switched:
            # After a protocol switch, the response lasts until the input ends.
            self._parser.end()
        if self._current is not None:
            self._current.keep_alive = False
        self.wake()

    def abort(self) -> None:
        self._stop_input()
        self._transport.abort()

    def reset(self) -> None:
        """Abort with a TCP reset, which the client sees as an error rather than as the end of a body."""
        if not self._transport.is_closing():
            self._transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, _NO_LINGER)
        self.abort()

    def _pause(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_paused
            if is_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _stop_input(self) -> None:
        self._is_closing = True
        if self._current is not None:
            self._current.is_answered = True
            self._current = None
        self._parser.end()
        self._parser.requests.clear()
        self._unparsed.clear()

    def _linger(self) -> None:
        if self._transport.is_closing():
            return
        if not self._is_lingering:
            self._is_lingering = True
            self._active_at = self.service.now
            if self.tls is not None:
                self._transport.write(self.tls.close_notify())
            if not self._transport.is_closing():
                self._transport.write_eof()
        if self._is_at_eof and not self.writer.is_blocked:
            self._transport.close()
