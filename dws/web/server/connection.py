"""One client connection: TLS, the choice between HTTP/1.1 and HTTP/2, backpressure, and closing."""

import asyncio
import logging
import os
import select
import ssl
import struct
from socket import SO_LINGER, SOL_SOCKET
from typing import Final, Protocol, cast

from dws.web.server.headers import HttpError
from dws.web.server.http1 import Http1
from dws.web.server.http2 import Http2
from dws.web.server.interfaces import READ_BYTES, SLICE_BYTES, Dispatcher, HttpProtocol
from dws.web.server.tls import Tls
from dws.web.server.writer import ResponseWriter
from patterns.address import bracketed

_log = logging.getLogger("dws.http.connection")

#: How long input is discarded after the last response, which a TCP reset could destroy (RFC 9112, 9.6).
LINGER_S: Final = 5.0
_SHUTDOWN_LINGER_S: Final = 0.5
NO_LINGER: Final = struct.pack("ii", 1, 0)
_PLAIN_HTTP: Final = "plain HTTP request sent to an HTTPS port; use a URL that starts with https://"


class Scheduler(Dispatcher, Protocol):
    """The interface that a connection needs from the process-wide scheduler of HTTP connections."""

    tls: ssl.SSLContext | None
    connections: "set[Connection]"
    read_buffer: memoryview

    def schedule(self, connection: "Connection") -> None: ...


class Connection(asyncio.BufferedProtocol):
    """The asyncio protocol for one client, given its socket descriptor and the client's host and port.

    Transport callbacks only buffer input. The scheduler in service.py does the remaining work, by calling
    `protocol` and then `flush`.
    """

    writer: ResponseWriter

    def __init__(self, service: Scheduler, socket: int, host: str, port: int) -> None:
        self.service = service
        self.host = bracketed(host)
        self.port = port
        self.tls = Tls(service.tls, descriptor=socket) if service.tls is not None else None
        self.is_at_eof = False
        self.active_at = service.now
        """The time of the last output. Input does not count, because a client could send a head slowly."""
        self._left = asyncio.Event()
        self._socket = socket
        #: This is None again once the connection is closing.
        self.protocol: HttpProtocol | None = None
        self._is_negotiated = False
        self._is_due = False
        self._is_paused = False
        self._is_ending = False
        self._is_lingering = False

    # -- called by the transport ---------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.writer = ResponseWriter(self._transport, self._socket, self.tls, self.service.spare_buffers)
        self.protocol = Http1(self, self._left)
        self.service.connections.add(self)

    def connection_lost(self, _: Exception | None) -> None:
        self.service.connections.discard(self)
        self.stop_input()
        self.writer.discard()
        self._left.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Limit the size of the next read. Otherwise each waiting upload would hold hundreds of KiB."""
        if self.protocol is None:
            return self.service.read_buffer
        return self.service.read_buffer[: self.protocol.room_bytes() or READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(self.service.read_buffer[:nbytes])

    def data_received(self, data: bytes | memoryview) -> None:
        # A TLS client can keep sending after its close_notify. OpenSSL would buffer those bytes forever.
        if self.protocol is None or self.is_at_eof:
            return
        if (tls := self.tls) is not None:
            if not tls.is_begun and bytes(data[:1]).isalpha():
                self._refuse_plain_http()
                return
            try:
                data = tls.decrypt(data)
            except ssl.SSLError as error:
                _log.debug("TLS with %s failed: %s", self.host, error)
                self._transport.write(tls.pending())
                self.abort()
                return
            if tls.has_ended:
                self.eof_received()
            if not data:
                self._send_tls_messages(tls)
                return
            if not self._is_negotiated:
                self._is_negotiated = True
                if tls.is_http2:
                    self._change_protocol(Http2(self))
        if self.protocol.receive(data):
            if len(data) > SLICE_BYTES:
                self._pause(True)
            self.wake()

    def eof_received(self) -> bool:
        """Handle a half-close. The connection stays open, because the client may still read responses."""
        self.is_at_eof = True
        self.active_at = self.service.now
        self.wake()
        return True

    def pause_writing(self) -> None:
        self.writer.is_blocked = True

    def resume_writing(self) -> None:
        self.writer.unblock()
        self.active_at = self.service.now
        self.wake()

    def _refuse_plain_http(self) -> None:
        self.tls = self.writer.tls = None
        self._change_protocol(plain := Http1(self, self._left))
        plain.parser.refuse(HttpError(400, _PLAIN_HTTP))
        self.wake()

    def _send_tls_messages(self, tls: Tls) -> None:
        if (pending := tls.pending()) and not self._transport.is_closing():
            self._transport.write(pending)

    def _change_protocol(self, protocol: HttpProtocol) -> None:
        self.stop_input()
        self.protocol = protocol
        if self._is_ending:
            protocol.end()

    # -- called by its protocol ----------------------------------------------------------------------

    def has_client_closed(self) -> bool:
        """Return True if the client has closed or reset its side of the connection.

        The transport reports a close only after everything before it has been read, and not at all while
        reading is paused. The kernel knows earlier, so this asks the kernel.
        """
        if self.is_at_eof or self._transport.is_closing():
            return True
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        return bool(poll.poll(0))

    def lend_socket(self) -> int | None:
        """Pause reading and return a duplicate of the socket, or None if no descriptor is available."""
        if self._transport.is_closing():
            return None
        try:
            descriptor = os.dup(self._socket)
        except OSError:
            return None
        self._pause(True)
        return descriptor

    def wake(self) -> None:
        """Ask the scheduler to process this connection's input and output in its next batch."""
        if not self._is_due:
            self._is_due = True
            self.service.schedule(self)

    def stop_input(self) -> None:
        """Drop the unfinished requests, and close the connection once the queued output is sent."""
        if self.protocol is not None:
            protocol, self.protocol = self.protocol, None
            protocol.stop()

    # -- called by the service -----------------------------------------------------------------------

    def flush(self) -> None:
        """Send buffered output, then resume reading, wait or close the connection."""
        self._is_due = False
        protocol, writer = self.protocol, self.writer
        has_more = protocol is not None and protocol.flush()
        if writer.waiting_bytes:
            self.active_at = self.service.now
            writer.flush()
        elif self.tls is not None:
            # Otherwise TLS messages, such as a session ticket, leave in one write with the response.
            self._send_tls_messages(self.tls)
        if protocol is not None and not protocol.room_bytes():
            self._pause(True)
        elif self._is_paused:
            self._pause(False)
        if writer.is_blocked:
            return
        if writer.waiting_bytes or has_more:
            self.wake()
        elif self.protocol is None:
            self._linger()

    def tick(self, now: float) -> None:
        """Close the connection if the client has exceeded a timeout."""
        if self._transport.is_closing():
            return
        self.writer.tick()
        if self.writer.is_stalled(now):
            self.abort()
        elif self.writer.is_blocked:
            return
        elif self._is_lingering:
            if now - self.active_at > (_SHUTDOWN_LINGER_S if self._is_ending else LINGER_S):
                self.abort()
        elif self.protocol is not None:
            self.protocol.tick(now)

    def end_keep_alive(self) -> None:
        """Close the connection after its next request. HTTP/2 needs no such step, because it has GOAWAY."""
        if isinstance(self.protocol, Http1):
            self.protocol.keeps_alive = False

    def end(self) -> None:
        """Close the connection after the responses in progress."""
        self._is_ending = True
        if self.protocol is not None:
            self.protocol.end()
        self.wake()

    def abort(self) -> None:
        self.stop_input()
        self._transport.abort()

    def reset(self) -> None:
        """Abort with a TCP reset, which the client sees as an error rather than as the end of a body."""
        if not self._transport.is_closing():
            self._transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, NO_LINGER)
        self.abort()

    def _pause(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_paused
            if is_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _linger(self) -> None:
        if self._transport.is_closing():
            return
        if not self._is_lingering:
            self._is_lingering = True
            self.active_at = self.service.now
            if self.tls is not None:
                self._transport.write(self.tls.close_notify())
            if not (self.is_at_eof or self._transport.is_closing()):
                self._transport.write_eof()
        if self.is_at_eof and not self.writer.is_blocked:
            self._transport.close()
