"""An incremental HTTP/1.1 request parser.

httptools does the strict parsing. This module adds a size limit for request heads, drops trailer fields,
ignores Upgrade offers until `switch` is called, and percent-encodes non-ASCII request targets.
"""

import re
from collections import deque
from functools import lru_cache
from typing import Final
from urllib.parse import unquote

import httptools

from dws.protocol.limits import FIELD_OVERHEAD_BYTES, HEAD_MAX_BYTES
from dws.web.server.exchange import Channel, Exchange
from dws.web.server.headers import HttpError
from dws.web.server.request_fields import NO_FIELDS, RawFields, checked_fields, head_too_large, origin_form

#: The overhead counted for each name and each value.
_OVERHEAD_BYTES: Final = FIELD_OVERHEAD_BYTES // 2
_UNKNOWN_METHOD: Final = "unsupported HTTP method"
#: The refusal of a valid request with a method such as LIST, unless the application takes it.
OTHER_METHOD: Final = HttpError(501, _UNKNOWN_METHOD)
_TLS_HANDSHAKE: Final = b"\x16\x03"
_SPEAKS_TLS: Final = "the client uses HTTPS, but this port expects plain HTTP"
_METHOD_MAX_BYTES: Final = 20
_REQUEST_LINE: Final = re.compile(rb"[A-Z_-]{1,%d} " % _METHOD_MAX_BYTES)
_SLASH: Final = ord("/")
_NON_ASCII: Final = re.compile(rb"[\x80-\xff]")


def quoted_target(target: bytes) -> bytes:
    """Percent-encode the bytes of a request target that are not ASCII."""
    return target if target.isascii() else _NON_ASCII.sub(lambda byte: b"%%%02X" % ord(byte[0]), target)


@lru_cache(64)
def is_known_method(method: bytes) -> bool:
    """Return True if httptools knows a method, and False if only a proxy may take it. Raises HttpError."""
    if method == b"CONNECT" or not _REQUEST_LINE.fullmatch(method + b" "):
        raise HttpError(501, _UNKNOWN_METHOD)
    try:
        httptools.HttpRequestParser(None).feed_data(method + b" / HTTP/1.1\r\n")
    except httptools.HttpParserError:
        return False
    return True


class RequestParser:
    """The parser of one connection. It creates an Exchange for each request."""

    def __init__(self, connection: Channel) -> None:
        self.requests: deque[Exchange] = deque()
        """The queue of parsed requests whose headers are complete. The connection removes those it starts."""
        self.incoming: Exchange | None = None
        """The request whose body is still arriving, if any."""
        self.is_switched = False
        self._connection = connection
        self._parser = httptools.HttpRequestParser(self)
        self._target = self._line_start = b""
        self._other_method = ""
        self._fields: RawFields = []
        #: Bytes fed since the last head or body part. httptools buffers a header until it is complete.
        self._buffered_bytes = 0
        self._body_bytes = 0
        self._is_upgrade = False
        self._has_ended = False

    def feed_body(self, data: bytes | memoryview) -> int:
        """Consume body bytes up to the request's Content-Length, and return the number consumed."""
        if self.incoming is None:
            return 0
        # httptools has checked that the value is a 64-bit number, but allows any number of leading zeros.
        length = int(self.incoming.headers.get("content-length", "").lstrip("0") or 0)
        body = data[: max(0, length - self._body_bytes)]
        self._parser.feed_data(body)
        return len(body)

    def skip_body(self, size_bytes: int, left_bytes: int) -> None:
        """Account for body bytes that were received elsewhere. `left_bytes` of the body follow them."""
        if self.incoming is None or not size_bytes:
            return
        self._body_bytes += size_bytes
        self.incoming.received_bytes += size_bytes
        # httptools counts the body itself, so a new parser gets an artificial head with the remaining length.
        self._parser = httptools.HttpRequestParser(self)
        self._parser.feed_data(b"PUT / HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % left_bytes)
        self._fields = []

    def feed(self, data: bytes) -> bytes:
        """Parse more bytes from the client. Invalid input stops parsing and queues an error response.

        Return the bytes after a request that offers an upgrade. Its response decides what they are.
        """
        if self.is_switched:
            if self.incoming is not None:
                self.incoming.add_body(data)
            return b""
        # curl sends a non-ASCII query unencoded, which httptools would reject.
        while self.incoming is None and not data.isascii() and not self._has_ended:
            line, end, data = data.partition(b"\n")
            if _REQUEST_LINE.match(self._line_start + line):
                line = quoted_target(line)
            self._parse(line + end)
            if self.requests and self.requests[-1].may_switch:
                return data
        if self.incoming is not None and self.incoming.known.upgrade and (taken := self.feed_body(data)):
            return data[taken:]
        return self._parse(data)

    def switch(self, exchange: Exchange) -> bool:
        """Stop parsing HTTP after a protocol upgrade, and pass all further input on as this request's body.

        Return False, without switching, if the input has ended or another request has already arrived.
        """
        if self._has_ended or self.requests:
            return False
        self.incoming = exchange
        self.is_switched = True
        return True

    def _parse(self, data: bytes) -> bytes:
        while data and not self._has_ended:
            self._buffered_bytes += len(data)
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                self._parse(self._without_upgrade())
                data = data[upgrade.args[0] + self.feed_body(data[upgrade.args[0] :]) :]
                if self.incoming is None:
                    return data
            except httptools.HttpParserCallbackError as error:
                if not isinstance(error.__context__, HttpError):
                    raise
                self.refuse(error.__context__)
            except httptools.HttpParserInvalidMethodError:
                data = self._with_known_method(data)
            except httptools.HttpParserError as error:
                self.refuse(HttpError(400, f"malformed HTTP/1.1 request: {error}"))
            else:
                if self._buffered_bytes:
                    self._line_start = (self._line_start + data).rpartition(b"\n")[2][:_METHOD_MAX_BYTES]
                    if self._buffered_bytes + _OVERHEAD_BYTES * len(self._fields) > HEAD_MAX_BYTES:
                        self.refuse(head_too_large())
                break
        return b""

    def refuse(self, refusal: HttpError) -> None:
        """Stop parsing and queue an error response. In mid-body, mark the body as truncated instead."""
        if self.incoming is None and not self._has_ended:
            method = self._other_method or (self._parser.get_method().decode() if self._target else "-")
            # The access log shows some headers of a refused request, unless they are too large to keep.
            fields = [] if refusal.status == 431 else self._fields
            path, _, query = self._target.decode("latin-1").partition("?")
            refused = Exchange(
                self._connection, method, "1.1", path, unquote(path), query, NO_FIELDS, fields,
                refusal=refusal,
            )  # fmt: skip
            self.requests.append(refused)
        self.end()

    def end(self) -> None:
        """Stop accepting input, and mark an unfinished request body as truncated."""
        if not self._has_ended:
            self._has_ended = True
            # Break the reference cycles, so that no garbage collection is needed.
            del self._parser, self._connection
        if self.incoming is not None:
            self.incoming.break_body()
            self.incoming = None

    def _with_known_method(self, data: bytes) -> bytes:
        """Replace the parser, and return its input with PUT in place of a method that it does not know.

        The request is refused unless it starts exactly where `data` does.
        """
        line = _REQUEST_LINE.match(data)
        if line is None or self._buffered_bytes != len(data) or self._target:
            self.refuse(HttpError(501, _UNKNOWN_METHOD, reason=_SPEAKS_TLS * data.startswith(_TLS_HANDSHAKE)))
            return b""
        self._parser, self._buffered_bytes = httptools.HttpRequestParser(self), 0
        self._other_method = line[0].decode().rstrip()
        return b"PUT " + data[line.end() :]

    def _without_upgrade(self) -> bytes:
        """Make httptools read the body of a request with an Upgrade header, which it would otherwise skip.

        Replace the parser, and return artificial headers that prepare the new one for that body. `curl
        --http2` and Java send such requests.
        """
        assert self.incoming is not None
        self._parser = httptools.HttpRequestParser(self)
        self._is_upgrade = False
        fields = self.incoming.headers
        framing = (name for name in ("content-length", "transfer-encoding") if name in fields)
        lines = ["PUT / HTTP/1.1", *(f"{name}: {fields[name]}" for name in framing), "", ""]
        return "\r\n".join(lines).encode("latin-1")

    # -- called by httptools -----------------------------------------------------------------------

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append(name)
        self._fields.append(value)

    def on_headers_complete(self) -> None:
        if self.incoming is not None:
            return  # this is an artificial head from `skip_body` or `_without_upgrade`
        parser, target, fields = self._parser, self._target, self._fields
        if len(target) + len(b"".join(fields)) + _OVERHEAD_BYTES * len(fields) > HEAD_MAX_BYTES:
            raise head_too_large()
        method, version = parser.get_method().decode(), parser.get_http_version()
        known = checked_fields(version, fields)
        if method == "CONNECT":
            raise HttpError(501, _UNKNOWN_METHOD)
        if target[0] != _SLASH:
            target = origin_form(method, target, known)
        path, mark, query = target.decode("latin-1").partition("#")[0].partition("?")
        self.incoming = exchange = Exchange(
            self._connection, method, version, path, unquote(path) if "%" in path else path, query, known,
            fields, parser.should_keep_alive(),
        )  # fmt: skip
        if self._other_method:
            exchange.method, exchange.refusal, self._other_method = self._other_method, OTHER_METHOD, ""
        if mark and not query:
            exchange.has_empty_query = True
        self.requests.append(exchange)
        self._is_upgrade = parser.should_upgrade()
        self._fields, self._buffered_bytes = [], 0

    def on_body(self, part: bytes) -> None:
        assert self.incoming is not None
        self._buffered_bytes = 0
        self._body_bytes += len(part)
        self.incoming.add_body(part)

    def on_message_complete(self) -> None:
        if self._is_upgrade:
            return
        assert self.incoming is not None
        self.incoming.end_body()
        self.incoming = None
        self._target = self._line_start = b""
        self._buffered_bytes = self._body_bytes = 0
        if self._fields:
            self._fields = []  # trailer fields
