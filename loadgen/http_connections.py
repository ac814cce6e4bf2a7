"""The load generator's HTTP client: connections with one request at a time, whose answer is read to the end.

`Connection` never blocks, and http_loop drives many of them. `Links` waits for each answer instead.

A request is dropped if its connection closes before the response is complete. The server may have acted on
it, so only an idempotent request is sent again, and only once (RFC 9110, section 9.2.2). A connection that is
found closed before a request is written has dropped nothing, and is simply replaced.
"""

import os
import re
import select
import socket
import ssl
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from httptools import HttpParserError, HttpResponseParser

from loadgen.expectations import Search
from loadgen.failure_labels import message_of
from loadgen.http_access import ANONYMOUS, Access
from loadgen.http_requests import HttpRequests, Message, requests_of
from loadgen.measured import Drops

_PART_BYTES: Final = 1 << 18
_NOT_YET: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
#: What a read or a write raises if the server has closed the connection.
_CLOSED_ERRORS: Final = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
_IDEMPOTENT_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
_HAS_END: Final = re.compile(rb"^(?:content-length|transfer-encoding)\s*:", re.I | re.M)
_INTERIM_RESPONSES: Final = re.compile(rb"(?:HTTP/\S+ 1\d\d.*?\r\n\r\n)*", re.S)
_SAYS_CLOSE: Final = re.compile(rb"^connection\s*:.*\bclose\b", re.I | re.M)
_SAYS_KEEP_ALIVE: Final = re.compile(rb"^connection\s*:.*\bkeep-alive\b", re.I | re.M)
#: poll and epoll share these values. Only Linux reports that the other side has closed.
_READ: Final = select.POLLIN | getattr(select, "POLLRDHUP", 0)
_BOTH: Final = _READ | select.POLLOUT
#: Before each of its first requests, a connection checks whether the server has closed it. The check costs a
#: tenth of the highest request rate, so a long-lived connection relies on the loop's last poll instead.
_CHECKED_REQUESTS: Final = 1000
#: Servers that one `Links` keeps a connection to.
_CONNECTIONS_MAX: Final = 1024


class BadAnswer(ConnectionError):
    """It is no HTTP."""


class Dropped(ConnectionError):
    """The connection was closed before the response was complete."""

    #: Programs that read JSON reports know a drop by this kind, which it shares with invalid responses.
    kind: Final = "BadAnswer"
    label: Final = "connection dropped"


class Server:
    """Where connections go: looked up once. OSError if the name has no address."""

    def __init__(self, load: HttpRequests) -> None:
        self.host = load.host
        self.tls = load.access.tls() if load.is_tls else None
        self.searched = load.expected.texts
        found = socket.getaddrinfo(load.host, load.port, type=socket.SOCK_STREAM)
        self.addresses = [(family, address) for family, _, _, _, address in found]

    def choose(self, timeout_s: float) -> None:
        """Keep the first address that answers; OSError if none does."""
        for index, (family, address) in enumerate(self.addresses):
            with socket.socket(family, socket.SOCK_STREAM) as trial:
                trial.settimeout(timeout_s)
                try:
                    trial.connect(address)
                except OSError:
                    if index + 1 == len(self.addresses):
                        raise
                    continue
            self.addresses = [(family, address)]
            return

    def open(self) -> socket.socket:
        """A socket that is being connected."""
        family, address = self.addresses[0]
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
    """`poller`, a poll or an epoll, says when to call `go_on`; `table` leads it from the descriptor to here.

    It is also the protocol of its parser, which calls the methods that begin with `on_`.
    """

    def __init__(self, server: Server, poller: Any, table: dict[int, "Connection"]) -> None:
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
        except _CLOSED_ERRORS:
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
        except _CLOSED_ERRORS:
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
            if self._table.pop(self._socket.fileno(), None):
                self._poller.unregister(self._socket)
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
        except _CLOSED_ERRORS:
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
        # A server may close an idle connection while a request is on its way. A new connection has no such
        # excuse. A retry always uses a new connection, so it is never retried itself.
        if self._head or self._is_fresh or self.message.method not in _IDEMPOTENT_METHODS:
            raise Dropped(f"{self.message.name}: the connection was closed before the response was complete")
        self.was_retried = True
        self._send_on_new_connection()
        return False

    def _send_on_new_connection(self) -> None:
        self.drop()
        self._left = self.message.data
        self.open()


class Answer(NamedTuple):
    """A whole response. The names of its headers are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes


class _WaitingConnection(Connection):
    """A connection that waits for each answer, and keeps its headers and its body."""

    def ask(self, message: Message, timeout_s: float) -> Answer:
        self._headers: dict[str, str] = {}
        self._parts: list[bytes] = []
        self._checks_left = 1  # No loop watches this connection while it is idle.
        self.send(message)
        while self._poller.poll(timeout_s * 1000):
            if self.go_on():
                return Answer(self.status, self._headers, b"".join(self._parts))
        raise TimeoutError(f"{message.name}: no response within {timeout_s:g} s")

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.lower().decode()] = value.decode("latin-1")

    def on_body(self, data: bytes) -> None:
        self._parts.append(data)


class Links:
    """Connections that are kept, one for each server. The credentials of `access` go below `base` alone."""

    def __init__(self, timeout_s: float, base: str = "", access: Access = ANONYMOUS) -> None:
        self.drops = Drops()
        self._timeout_s, self._base, self._access = timeout_s, base, access
        self._links: dict[tuple[str, str], _WaitingConnection] = {}

    def ask(self, method: str, url: str, body: bytes | None = None, accept: str = "") -> Answer:
        """Send one request, and return its answer. Raise OSError if there is none."""
        scheme, netloc, path, query, _ = urlsplit(url)
        name = f"{method} {path or '/'}{query and '?'}{query}"
        head = f"{name} HTTP/1.1\r\nHost: {netloc}\r\nAccept-Encoding: identity\r\n"
        if self._access.authorization and url.startswith(f"{self._base}/"):
            head += f"Authorization: {self._access.authorization}\r\n"
        if accept:
            head += f"Accept: {accept}\r\n"
        if body is not None:
            head += f"Content-Length: {len(body)}\r\n"
        link = self._links.get((scheme, netloc)) or self._new(scheme, netloc)
        try:
            return link.ask(Message(f"{head}\r\n".encode() + (body or b""), name, method), self._timeout_s)
        except BaseException as error:
            self._links.pop((scheme, netloc)).drop()
            self.drops.dropped += isinstance(error, Dropped)
            raise
        finally:
            self.drops.dropped += link.was_retried
            self.drops.retried += link.was_retried

    def _new(self, scheme: str, netloc: str) -> _WaitingConnection:
        if len(self._links) >= _CONNECTIONS_MAX:
            self.close()
        server = Server(requests_of(f"{scheme}://{netloc}", access=self._access))
        if len(server.addresses) > 1:
            server.choose(self._timeout_s)
        link = self._links[scheme, netloc] = _WaitingConnection(server, select.poll(), {})
        return link

    def close(self) -> None:
        for link in self._links.values():
            link.drop()
        self._links.clear()
