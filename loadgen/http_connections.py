"""A connection to an HTTP server that never blocks: one request at a time, its answer read to the end.

What lives here: opening, TLS, sending, receiving, and what to do when the other side closes. What must not:
when requests are sent, and what is counted of them (http_loop). The answers are parsed by httptools.

A connection that the other side has closed while it was idle is opened again once, as browsers do; nothing
else is tried twice.
"""

import os
import re
import select
import socket
import ssl
from typing import Any, Final

from httptools import HttpParserError, HttpResponseParser

from loadgen.expectations import Search
from loadgen.failure_labels import message_of
from loadgen.http_messages import Message
from loadgen.http_requests import HttpRequests

_PART_BYTES: Final = 1 << 18
_NOT_YET: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CLOSED: Final = (ConnectionResetError, BrokenPipeError)
_HAS_END: Final = re.compile(rb"^(?:content-length|transfer-encoding)\s*:", re.I | re.M)
_READ: Final = select.EPOLLIN
_BOTH: Final = select.EPOLLIN | select.EPOLLOUT


class BadAnswer(Exception):
    """It is no HTTP, or it ended too early."""


class Server:
    """Where connections go: looked up once. OSError if the name has no address."""

    def __init__(self, load: HttpRequests) -> None:
        self.host = load.host
        self.tls = load.access.tls() if load.is_tls else None
        self.searched = load.expected.texts
        found = socket.getaddrinfo(load.host, load.port, type=socket.SOCK_STREAM)
        self._addresses = [(family, address) for family, _, _, _, address in found]

    def choose(self, timeout_s: float) -> None:
        """Keep the first address that answers; OSError if none does."""
        for index, (family, address) in enumerate(self._addresses):
            with socket.socket(family, socket.SOCK_STREAM) as trial:
                trial.settimeout(timeout_s)
                try:
                    trial.connect(address)
                except OSError:
                    if index + 1 == len(self._addresses):
                        raise
                    continue
            self._addresses = [(family, address)]
            return

    def open(self) -> socket.socket:
        """A socket that is being connected."""
        family, address = self._addresses[0]
        made = socket.socket(family, socket.SOCK_STREAM)
        made.setblocking(False)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            made.connect(address)
        except BlockingIOError:
            pass
        except OSError:
            made.close()
            raise
        return made


class Connection:
    """`poller` says when to call `go_on`; `table` leads it from the descriptor to here.

    It is also the protocol of its parser, which calls the methods that begin with `on_`.
    """

    def __init__(self, server: Server, poller: select.epoll, table: dict[int, "Connection"]) -> None:
        self.status = 0
        self.size_bytes = 0
        """Of the answer's body."""
        self.search: Search | None = None
        """In that body, if anything is expected of it."""
        self.message = Message(b"", "", False)
        self.owner: Any = None
        """What the caller wants to find here when the answer has come."""
        self.begun_s = 0.0
        self.is_busy = False
        """Whether a request is under way. Both are the caller's, too."""
        self._server, self._poller, self._table = server, poller, table
        self._socket: socket.socket | None = None
        self._is_opening = False
        self._is_fresh = False
        self._left: bytes | memoryview = b""
        self._head = b""
        self._has_head = self._is_whole = self._is_kept = False

    def open(self) -> None:
        """Begin to connect, with nothing to send yet."""
        self._socket = made = self._server.open()
        self._is_opening = self._is_fresh = True
        self._table[made.fileno()] = self
        self._poller.register(made.fileno(), _BOTH)
        self._parser = HttpResponseParser(self)
        self._feed = self._parser.feed_data

    @property
    def is_opening(self) -> bool:
        return self._is_opening

    def send(self, message: Message) -> None:
        """A request; the one before has its answer, or was given up."""
        self.message = message
        if self._server.searched:
            self.search = Search(self._server.searched)
        self.size_bytes = 0
        self._head = b""
        self._has_head = self._is_whole = False
        if self._socket is None:
            self._left = message.data
            self.open()
            return
        self._is_fresh = self._is_opening
        if self._is_opening:
            self._left = message.data
            return
        try:
            sent = self._socket.send(message.data)
        except _NOT_YET:
            sent = 0
        except _CLOSED:
            self._again()
            return
        if sent < len(message.data):
            self._left = memoryview(message.data)[sent:]
            self._poller.modify(self._socket.fileno(), _BOTH)

    def go_on(self) -> bool:
        """Something can be done: whether the answer is whole now. An exception is a failed request."""
        if self._is_opening or self._left:
            self._write()
            if self._is_opening or self._left:
                return False
        link = self._socket
        assert link is not None
        try:
            data = link.recv(_PART_BYTES)
        except _NOT_YET:
            return False
        except _CLOSED:
            data = b""
        if not data:
            return self._has_ended()
        if not self._has_head:
            self._head = self._head + data if self._head else data
        try:
            self._feed(data)
            while self._server.tls and link.pending():  # type: ignore[attr-defined]
                self._feed(link.recv(_PART_BYTES))
        except HttpParserError as error:
            if not self._is_whole:  # of HEAD, what follows is no body
                raise BadAnswer(f"{self.message.name}: {message_of(error)}") from None
        if not self._is_whole:
            return False
        if not self._is_kept:
            self.drop()
        return True

    def rest(self) -> None:
        """Something can be done though no request is under way: it opens, or the other side closed it."""
        if self._is_opening:
            self._write()
            return
        assert self._socket is not None
        try:
            self._socket.recv(_PART_BYTES)
        except _NOT_YET:
            return  # TLS has something to say of its own
        except OSError:
            pass
        self.drop()

    def drop(self) -> None:
        """Close it; the next request opens it again."""
        if self._socket is not None:
            self._table.pop(self._socket.fileno(), None)
            self._socket.close()
            self._socket = None
        self._left = b""
        self._is_opening = False

    # -- what the parser says ------------------------------------------------------------------

    def on_headers_complete(self) -> None:
        self._has_head = True
        self.status = self._parser.get_status_code()
        if self.message.is_head:
            self.on_message_complete()
            self._is_kept = False  # the parser goes on to wait for a body

    def on_body(self, data: bytes) -> None:
        self.size_bytes += len(data)
        if self.search:
            self.search.feed(data)

    def on_message_complete(self) -> None:
        if self.status < 200:
            self._has_head = False  # the answer proper follows
            return
        self._is_whole = True
        self._is_kept = self._parser.should_keep_alive()

    # -- beginnings and ends ---------------------------------------------------------------------

    def _write(self) -> None:
        link = self._socket
        assert link is not None
        try:
            if self._is_opening:
                fault = link.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if fault:
                    raise OSError(fault, os.strerror(fault))
                if self._server.tls and not isinstance(link, ssl.SSLSocket):
                    link = self._socket = self._server.tls.wrap_socket(
                        link, do_handshake_on_connect=False, server_hostname=self._server.host
                    )
                if isinstance(link, ssl.SSLSocket):
                    link.do_handshake()
                self._is_opening = False
            if self._left:
                self._left = memoryview(self._left)[link.send(self._left) :]
        except ssl.SSLWantReadError:
            self._poller.modify(link.fileno(), _READ)
            return
        except _NOT_YET:
            self._poller.modify(link.fileno(), _BOTH)
            return
        self._poller.modify(link.fileno(), _BOTH if self._left else _READ)

    def _has_ended(self) -> bool:
        """The other side closed it: amid an answer, at the end of one without a length, or before it."""
        if self._has_head and not _HAS_END.search(self._head.partition(b"\r\n\r\n")[0]):
            self.drop()
            return True
        if self._head or self._is_fresh:
            raise BadAnswer(
                f"{self.message.name}: the connection was closed before the response was complete"
            )
        self._again()
        return False

    def _again(self) -> None:
        self.drop()
        self._left = self.message.data
        self.open()
