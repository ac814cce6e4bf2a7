"""A connection to an HTTP server that never blocks: one request at a time, its answer read to the end.

What lives here: opening, TLS, sending, receiving, and what to do when the other side closes. What must not:
when requests are sent, and what is counted of them (http_loop). The answers are parsed by httptools.

The rules for resending a request are in http_drops.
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
from loadgen.http_drops import CLOSED_ERRORS, Dropped, may_retry
from loadgen.http_messages import Message
from loadgen.http_requests import HttpRequests

_PART_BYTES: Final = 1 << 18
_NOT_YET: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_HAS_END: Final = re.compile(rb"^(?:content-length|transfer-encoding)\s*:", re.I | re.M)
_INTERIM_RESPONSES: Final = re.compile(rb"(?:HTTP/\S+ 1\d\d.*?\r\n\r\n)*", re.S)
_SAYS_CLOSE: Final = re.compile(rb"^connection\s*:.*\bclose\b", re.I | re.M)
_SAYS_KEEP_ALIVE: Final = re.compile(rb"^connection\s*:.*\bkeep-alive\b", re.I | re.M)
_READ: Final = select.EPOLLIN | select.EPOLLRDHUP
_BOTH: Final = _READ | select.EPOLLOUT
#: Before each of its first requests, a connection checks whether the server has closed it. The check costs a
#: tenth of the highest request rate, so a long-lived connection relies on the loop's last poll instead.
_CHECKED_REQUESTS: Final = 1000


class BadAnswer(Exception):
    """It is no HTTP."""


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
        self.message = Message(b"", "", "")
        self.was_retried = False
        """Whether the current request was dropped and then sent again."""
        self.owner: Any = None
        """What the caller wants to find here when the answer has come."""
        self.begun_s = 0.0
        self.is_busy = False
        """Whether a request is under way. Both are the caller's, too."""
        self._server, self._poller, self._table = server, poller, table
        self._socket: socket.socket | None = None
        self._is_opening = False
        self._is_fresh = False
        self._checks_left = 0
        self._left: bytes | memoryview = b""
        self._head = b""
        self._has_head = self._is_whole = self._is_kept = False

    def open(self) -> None:
        """Begin to connect, with nothing to send yet."""
        self._socket = made = self._server.open()
        self._is_opening = self._is_fresh = True
        self._table[made.fileno()] = self
        self._poller.register(made.fileno(), _BOTH)
        self._checks_left = _CHECKED_REQUESTS
        self._idle_poller = select.poll()
        self._idle_poller.register(made, select.POLLIN)
        self._reset_parser()

    def _reset_parser(self) -> None:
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
        self._has_head = self._is_whole = self.was_retried = False
        # A close that is noticed now costs nothing. After the request is written, it would be a drop.
        if self._checks_left and self._socket is not None and not self._is_opening:
            self._checks_left -= 1
            if self._idle_poller.poll(0):
                self.rest()
        if self._socket is None:
            self._send_on_new_connection()
            return
        self._is_fresh = self._is_opening
        if self._is_opening:
            self._left = message.data
            return
        try:
            sent = self._socket.send(message.data)
        except _NOT_YET:
            sent = 0
        except CLOSED_ERRORS:
            self._send_on_new_connection()  # Nothing was written, so this is safe for every method.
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
        except CLOSED_ERRORS:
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
        if self.message.method == "HEAD":
            self._finish_head_request()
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
        if self.message.method == "HEAD":
            self.on_message_complete()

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
        except CLOSED_ERRORS:
            if self._is_opening:
                raise
            self._left = b""  # The next read finds an early response, such as 413, or else a drop.
        self._poller.modify(link.fileno(), _BOTH if self._left else _READ)

    def _split_response(self) -> tuple[bytes, bytes]:
        """Return the header section of the final response, and the bytes that arrived together with it."""
        head, _, rest = _INTERIM_RESPONSES.sub(b"", self._head, count=1).partition(b"\r\n\r\n")
        return head, rest

    def _finish_head_request(self) -> None:
        """Decide whether to keep the connection. The parser cannot tell, because it expects a body."""
        head, stray_body = self._split_response()
        is_persistent = not head.startswith(b"HTTP/1.0") or _SAYS_KEEP_ALIVE.search(head) is not None
        self._is_kept = is_persistent and not stray_body and not _SAYS_CLOSE.search(head)
        self._reset_parser()

    def _has_ended(self) -> bool:
        """The other side closed it: amid an answer, at the end of one without a length, or before it."""
        if self._has_head and not _HAS_END.search(self._split_response()[0]):
            self.drop()
            return True
        if self._head or not may_retry(self.message.method, is_reused=not self._is_fresh):
            raise Dropped(f"{self.message.name}: the connection was closed before the response was complete")
        self.was_retried = True
        self._send_on_new_connection()
        return False

    def _send_on_new_connection(self) -> None:
        self.drop()
        self._left = self.message.data
        self.open()
