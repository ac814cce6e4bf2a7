"""Validation of WSGI and ASGI responses against HTTP's rules, with error pages and logs for failures.

Guarantees
  - Only a valid status, valid headers and at most the declared Content-Length are sent.
  - A response that is too short, or that the app aborted, never looks complete.
  - Clients never see the text of an exception.
"""

import logging
import re
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote

from dws.apps.exchange import AppExchange, ClientDisconnected, Headers
from dws.protocol.app_streams import PART_MAX_BYTES

_log = logging.getLogger("dws.app")

#: Larger body parts are split, so that little is buffered for a slow client.
PART_BYTES: Final = PART_MAX_BYTES

#: Hop-by-hop headers describe one connection, which an app knows nothing about.
_HOP_BY_HOP: Final = frozenset(
    ("connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "trailers",
     "transfer-encoding", "upgrade")
)  # fmt: skip
_TOKEN: Final = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_INVALID_CHARACTER: Final = re.compile(r"[^\t\x20-\x7e\x80-\xff]")
_PLAIN, _LENGTH, _HOP = range(3)
#: A cache of validated header names. Its size is limited, because an app may generate names.
_kinds: dict[str, int] = {}
_KINDS_MAX: Final = 1024
#: A fallback timeout. Normally the HTTP process times out much earlier and notifies the worker.
CLIENT_TIMEOUT_S: Final = 600.0

#: How many chained exceptions are searched for a client disconnect.
_CHAIN_MAX: Final = 20

_PAGE: Final = """\
<!doctype html>
<html lang="en">
<head><meta charset="utf-8"><title>{title}</title><style>:root{{color-scheme:light dark}}</style></head>
<body><h1>{title}</h1><p>{text}</p></body>
</html>
"""
_PAGE_HEADERS: Final = (
    ("content-type", "text/html; charset=utf-8"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
)
_FAILED: Final = _PAGE.format(title="This app failed", text="See the app's log for details.").encode()
_BAD: Final = _PAGE.format(
    title="This app sent an invalid response", text="See the app's log for details."
).encode()


class InvalidResponse(Exception):
    """The app's response violates HTTP, WSGI or ASGI. The message is meant for the app's author."""


def checked_headers(headers: Iterable[tuple[str, str]]) -> tuple[list[tuple[str, str]], int]:
    """Validate an app's response headers. Return them and the Content-Length, which is -1 if absent. Raises
    InvalidResponse.

    Hop-by-hop headers are dropped, not rejected: PEP 3333 forbids them, but many streaming apps set one.
    """
    checked = []
    length = -1
    try:
        for name, value in headers:
            # Only exact str objects can be serialized, not instances of subclasses.
            kind = _kinds.get(name) if type(name) is str else None
            if kind is None:
                name, kind = _checked_name(name)
            if type(value) is not str or not (value.isascii() and value.isprintable()):
                value = _checked_value(name, value)
            if kind:
                if kind == _HOP:
                    continue
                if not value.isdecimal() or (length >= 0 and length != int(value)):
                    raise InvalidResponse(f"Content-Length {value!r} is invalid or conflicts with another")
                if length >= 0:
                    continue
                length = int(value)
            checked.append((name, value))
    except (TypeError, ValueError):
        raise InvalidResponse("the response headers must be a list of (name, value) pairs") from None
    return checked, length


def _checked_name(name: Any) -> tuple[str, int]:
    if not isinstance(name, str):
        raise InvalidResponse(f"a header name must be a str, got {name!r}")
    if not _TOKEN.fullmatch(name):
        raise InvalidResponse(f"invalid header name {name!r}: use letters, digits and hyphens")
    name = str.__str__(name)
    low = name.lower()
    kind = _LENGTH if low == "content-length" else _HOP if low in _HOP_BY_HOP else _PLAIN
    if len(_kinds) < _KINDS_MAX:
        _kinds[name] = kind
    return name, kind


def _checked_value(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidResponse(f"the value of the header {name} must be a str, got {value!r}")
    if found := _INVALID_CHARACTER.search(value):
        char = found[0]
        problem = "is not latin-1" if char > "\xff" else "is a control character"
        raise InvalidResponse(f"the header {name} contains {char!r}, which {problem}: encode or remove it")
    return str.__str__(value)


def as_bytes(part: Any) -> bytes:
    """Return a part of a response body as bytes, copying mutable buffers. Raises InvalidResponse."""
    if isinstance(part, bytes):
        return part
    if isinstance(part, (bytearray, memoryview)):
        return bytes(part)
    hint = ": encode it" if isinstance(part, str) else ""
    raise InvalidResponse(f"the response body must consist of bytes, got {type(part).__name__}{hint}")


def cut(part: bytes) -> Iterable[bytes]:
    """Split a body part into pieces of at most PART_BYTES."""
    if len(part) <= PART_BYTES:
        return (part,)
    return (part[begin : begin + PART_BYTES] for begin in range(0, len(part), PART_BYTES))


class AppResponseWriter:
    """Writes one response: call `begin`, `send` for each part, then `finish`; or call `fail` at any time. The
    status and headers are sent with the first body bytes, and can be replaced until then."""

    __slots__ = (
        "_app_name",
        "_forbids_body",
        "_headers",
        "_length",
        "_sent_bytes",
        "exchange",
        "is_over",
        "status",
    )

    def __init__(self, exchange: AppExchange, app_name: str) -> None:
        self.exchange = exchange
        self.status = 0
        """The status that the app has set, or 0 if it has not set one yet."""
        self.is_over = False
        """True if the response accepts no more body data, as after HEAD or an exceeded Content-Length."""
        self._app_name = app_name
        self._headers: Headers = ()
        self._length = -1
        self._sent_bytes = 0
        self._forbids_body = False

    def begin(self, status: int, headers: list[tuple[str, str]], length: int) -> None:
        """Set the response's status and headers, which `checked_headers` must have validated."""
        if status == 204 and length >= 0:
            headers = [field for field in headers if _kinds.get(field[0]) != _LENGTH]
            length = -1
        self._forbids_body = self.exchange.request.method == "HEAD" or status in (204, 304)
        self._headers = headers
        self._length = length
        self.status = status

    def send_all(self, body: bytes) -> None:
        """Send the rest of the body, which must be small, and finish the response."""
        size = len(body)
        if self._forbids_body or self.exchange.status or 0 <= self._length != size:
            self.expect(size)
            if body:
                self.send(body)
            self.finish()
        else:
            self.exchange.respond(self.status, self._headers, body)

    def expect(self, size: int) -> None:
        """Set Content-Length to the body's `size`, unless the app has set that header itself.

        Raises InvalidResponse if the body is shorter than the app's Content-Length.
        """
        if self.exchange.status or self.status in (204, 304):
            return
        # An empty body gets no Content-Length: for HEAD, an app may leave out the body and its length.
        if self._length < 0 < size:
            self._headers = [*self._headers, ("content-length", str(size))]
            self._length = size
        elif size < self._length and not self._forbids_body:
            raise self._too_short(size)

    def send(self, part: bytes) -> bool:
        """Send a non-empty body part. Return True if there is buffer space for more."""
        exchange = self.exchange
        if exchange.ended:
            if not self.is_over:
                self._drop(f"the body exceeds its Content-Length of {self._length:,} and was truncated")
            return True
        if self._forbids_body:
            exchange.respond(self.status, self._headers, b"")
            if exchange.request.method != "HEAD":
                self._drop(f"a {self.status} response must not have a body: the body was discarded")
            self.is_over = True
            return True
        self._sent_bytes += len(part)
        over_bytes = self._sent_bytes - self._length if self._length >= 0 else -1
        if over_bytes > 0:
            part = part[:-over_bytes]
            self._drop(f"the body exceeds its Content-Length of {self._length:,} and was truncated")
        if over_bytes >= 0 and not exchange.status:
            exchange.respond(self.status, self._headers, part)
            return True
        if not exchange.status:
            exchange.start(self.status, self._headers)
        has_room = exchange.send(part)
        if over_bytes >= 0:
            exchange.end()
        return has_room

    def flush(self) -> None:
        """Send the status and headers without waiting for body data."""
        exchange = self.exchange
        if exchange.status:
            return
        if self._forbids_body:
            exchange.respond(self.status, self._headers, b"")
            self.is_over = True
        else:
            exchange.start(self.status, self._headers)
            exchange.flush()

    def finish(self) -> None:
        """End the response. Raises InvalidResponse if the body is shorter than its Content-Length."""
        exchange = self.exchange
        if exchange.ended:
            return
        if not self._forbids_body and self._sent_bytes < self._length:
            raise self._too_short(self._sent_bytes)
        if exchange.status:
            exchange.end()
        else:
            exchange.respond(self.status, self._headers, b"")

    def _has_room(self) -> bool | None:
        return self.exchange.has_room() or None

    def _too_short(self, size: int) -> InvalidResponse:
        return InvalidResponse(f"Content-Length is {self._length:,}, but the body has {size:,} bytes")

    def _drop(self, reason: str) -> None:
        self.is_over = True
        _log.warning("%s: %s", self.where, reason)

    def fail(self, error: BaseException) -> None:
        """Log an exception from the app, then send an error page or abort the response. Never raises."""
        exchange = self.exchange
        if (exchange.is_gone or exchange.ended) and _is_disconnect(error):
            _log.debug("%s: the client disconnected before the response ended", self.where)
            return
        if exchange.ended:
            ending = "the response was already complete"
        elif exchange.status:
            ending = "aborting the response"
        else:
            ending = "sending an error page"
        if isinstance(error, InvalidResponse):
            status, page = 502, _BAD
            _log.error("%s: invalid response (%s): %s", self.where, ending, error)
        else:
            status, page = 500, _FAILED
            _log.error("%s: the app failed (%s)", self.where, ending, exc_info=error)
        if exchange.ended:
            return
        if exchange.status:
            exchange.fail("the app failed")
            return
        try:
            exchange.respond(status, _PAGE_HEADERS, b"" if exchange.request.method == "HEAD" else page)
        except ClientDisconnected:
            pass

    @property
    def where(self) -> str:
        """The app and request as a log prefix. The path is quoted, because it may contain line breaks."""
        request = self.exchange.request
        return f"app {self._app_name}: {request.method} {quote(request.root + request.path)}"


def _is_disconnect(error: BaseException | None) -> bool:
    """Return True if `error` was caused by a client disconnect, even if a framework has wrapped it."""
    for _ in range(_CHAIN_MAX):
        if error is None or isinstance(error, ClientDisconnected):
            break
        if isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        else:
            error = error.__cause__ or error.__context__
    return isinstance(error, ClientDisconnected)
