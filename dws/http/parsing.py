"""A connection's bytes as requests, however they are cut into reads.

httptools does the parsing, strictly. What lives here is what it leaves open: a bound on heads, trailer
fields (dropped), offers of another protocol (ignored until `switch`), and targets beyond ASCII
(percent-encoded). What must not: sockets, time, and answers.
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Final

import httptools

from dws.http.exchange import Exchange
from dws.http.heads import BadRequest, Fields, check_request, origin_form
from dws.limits import KIB

HEAD_MAX_BYTES: Final = 64 * KIB
#: What a field counts besides its text, as in HTTP/2: many short ones take memory, too.
_FIELD_BYTES: Final = 32
_TOO_LARGE: Final = f"a request's head has at most {HEAD_MAX_BYTES:,} bytes"
_UNKNOWN_METHOD: Final = "this method is not known here"
_REQUEST_LINE: Final = re.compile(rb"[A-Z-]+ ")
_METHOD_MAX_BYTES: Final = 20
_END: Final = b"\r\n\r\n"
_BEYOND_ASCII: Final = re.compile(rb"[\x80-\xff]")
#: Repeated lines of these fields are joined into one list (RFC 9110, 5.3), so that no handler can miss one.
_ETAG_LISTS: Final = frozenset({"if-match", "if-none-match"})


class RequestParser:
    """make: gives the exchange for a method, target, version and fields."""

    def __init__(self, make: Callable[[str, bytes, str, Fields], Exchange]) -> None:
        self.requests: deque[Exchange] = deque()
        """Those whose head is complete, for the caller to take."""
        self.is_between = True
        """Whether it is sure that the next byte begins a request."""
        self.is_switched = False
        self._make = make
        self._parser = httptools.HttpRequestParser(self)
        self._incoming: Exchange | None = None
        self._target = self._line_start = b""
        self._fields = Fields()
        self._head_bytes = 0
        #: Fed since the last head or piece of a body: httptools holds a field back until it is complete.
        self._held_bytes = 0
        self._is_upgrade = False
        self._has_ended = False

    def feed(self, data: bytes) -> None:
        """What is no request becomes the last one, which has a `refusal`."""
        if self.is_switched:
            if self._incoming is not None:
                self._incoming.add_body(data)
            return
        was_between = self.is_between
        self._feed(data)
        self.is_between = self._incoming is None and not self._has_ended and data.endswith(_END)
        is_one_head = was_between and self.is_between and data.find(_END) == len(data) - len(_END)
        if is_one_head and data.startswith(b"GET /"):
            request = self.requests[-1]
            if request.is_kept and request.http_version == "1.1" and "upgrade" not in request.headers:
                request.wire = data

    def switch(self, exchange: Exchange) -> bool:
        """All that follows is this request's body. False if the client has ended, or has sent on."""
        if self._has_ended or self.requests:
            return False
        self._incoming = exchange
        self.is_switched, self.is_between = True, False
        return True

    def _feed(self, data: bytes) -> None:
        # curl sends a query as it was typed, which httptools would refuse.
        while self._incoming is None and not self._has_ended and not data.isascii():
            line, end, data = data.partition(b"\n")
            if _REQUEST_LINE.match(self._line_start + line):
                line = _BEYOND_ASCII.sub(lambda byte: b"%%%02X" % ord(byte[0]), line)
            self._parse(line + end)
        self._parse(data)

    def _parse(self, data: bytes) -> None:
        while data and not self._has_ended:
            self._held_bytes += len(data)
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                data = self._without_upgrade() + data[upgrade.args[0] :]
            except httptools.HttpParserCallbackError as error:
                if not isinstance(error.__context__, BadRequest):
                    raise
                self.refuse(error.__context__)
            except httptools.HttpParserInvalidMethodError:
                self.refuse(BadRequest(501, _UNKNOWN_METHOD))
            except httptools.HttpParserError as error:
                self.refuse(BadRequest(400, f"this is no request of HTTP/1.1: {error}"))
            else:
                if self._held_bytes:
                    self._line_start = (self._line_start + data).rpartition(b"\n")[2][:_METHOD_MAX_BYTES]
                if self._held_bytes > HEAD_MAX_BYTES:
                    self.refuse(BadRequest(431, _TOO_LARGE))
                return

    def refuse(self, refusal: BadRequest) -> None:
        """Within a body, that breaks off instead, and its reader answers."""
        if self._incoming is None and not self._has_ended:
            method = self._parser.get_method().decode() if self._target else "-"
            refused = self._make(method, self._target, "1.1", self._fields)
            refused.refusal = refusal
            self.requests.append(refused)
        self.end()

    def end(self) -> None:
        """No more bytes are taken."""
        if not self._has_ended:
            self._has_ended = True
            # It refers to this object: both would wait for the garbage collector.
            del self._parser, self._make
        if self._incoming is not None:
            self._incoming.break_body()
            self._incoming = None

    def _without_upgrade(self) -> bytes:
        """httptools skips the body of a request with Upgrade, as curl --http2 and Java send it. This head
        makes a new parser read that body."""
        assert self._incoming is not None
        self._parser = httptools.HttpRequestParser(self)
        self._is_upgrade = False
        fields = self._incoming.headers
        framing = (name for name in ("content-length", "transfer-encoding") if name in fields)
        lines = ["PUT / HTTP/1.1", *(f"{name}: {fields[name]}" for name in framing), "", ""]
        return "\r\n".join(lines).encode("latin-1")

    # -- called by httptools -----------------------------------------------------------------------

    def on_url(self, part: bytes) -> None:
        self._target += part
        self._head_bytes += len(part)
        if self._head_bytes > HEAD_MAX_BYTES:
            raise BadRequest(431, _TOO_LARGE)

    def on_header(self, name: bytes, value: bytes) -> None:
        self._head_bytes += len(name) + len(value) + _FIELD_BYTES
        if self._head_bytes > HEAD_MAX_BYTES:
            raise BadRequest(431, _TOO_LARGE)
        fields, lower, text = self._fields, name.lower().decode(), value.rstrip().decode("latin-1")
        if lower not in fields:
            fields[lower] = text
        elif lower in _ETAG_LISTS:
            # Without a space, which is also how an S3 signature joins them.
            fields[lower] += f",{text}"
        else:
            fields.repeated = [*fields.repeated, (lower, text)]

    def on_headers_complete(self) -> None:
        if self._incoming is not None:
            return  # the head of _without_upgrade
        parser, target, fields = self._parser, self._target, self._fields
        method, version = parser.get_method().decode(), parser.get_http_version()
        check_request(version, fields)
        if method == "CONNECT":
            raise BadRequest(501, _UNKNOWN_METHOD)
        if target[:1] != b"/":
            target = origin_form(method, target, fields)
        self._incoming = exchange = self._make(method, target, version, fields)
        exchange.is_kept = parser.should_keep_alive()
        self.requests.append(exchange)
        self._is_upgrade = parser.should_upgrade()
        self._fields = Fields()
        self._head_bytes = self._held_bytes = 0

    def on_body(self, part: bytes) -> None:
        assert self._incoming is not None
        self._held_bytes = 0
        self._incoming.add_body(part)

    def on_message_complete(self) -> None:
        if self._is_upgrade:
            return
        assert self._incoming is not None
        self._incoming.end_body()
        self._incoming = None
        self._target = self._line_start = b""
        self._head_bytes = self._held_bytes = 0
        if self._fields:
            self._fields = Fields()
