"""HTTP/1.1 headers: request validation (RFC 9112) and serialization of response heads.

Header values are Latin-1 text in both directions. No value can inject a line into a response.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

from msgspec import Struct

_HOST: Final = re.compile(r"(\[[\w:.%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:\d*)?", re.ASCII)
_ABSOLUTE: Final = re.compile(rb"https?://([^/?#]+)/?(.*)", re.IGNORECASE)
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
#: Header names that most responses have, and that are known to be valid.
_USUAL_NAMES: Final = frozenset(
    {
        "accept-ranges", "access-control-allow-origin", "access-control-expose-headers", "cache-control",
        "content-encoding", "content-type", "etag", "last-modified", "link", "location", "vary",
        "x-content-type-options",
    }
)  # fmt: skip
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}
_CACHE_SIZE: Final = 256
#: Repeated lines of these fields are joined into one list (RFC 9110, 5.3), so that no handler can miss one.
_ETAG_LISTS: Final = frozenset({"if-match", "if-none-match"})
#: The characters that a path may contain unencoded: RFC 3986's pchar, and the slash.
_SAFE_IN_PATH: Final = "/-._~!$&'()*+,;=:@"
WITHOUT_BODY: Final = frozenset({204, 304})

Headers = list[tuple[str, str]]

ALLOW: Final = ("allow", "GET, HEAD, PUT, DELETE, OPTIONS")
ANY_ORIGIN: Final = ("access-control-allow-origin", "*")
NO_STORE: Final = ("cache-control", "no-store")
NOSNIFF: Final = ("x-content-type-options", "nosniff")
TEXT: Final = ("content-type", "text/plain; charset=utf-8")
TEXT_HEADERS: Final[Headers] = [TEXT, NO_STORE, ANY_ORIGIN, NOSNIFF]


def url_path(path: str) -> str:
    """Percent-encode a path for use in a URL."""
    return quote(path, safe=_SAFE_IN_PATH)


class HttpProtocolError(Exception):
    """An invalid request that ends its connection. Carries the HTTP status and error message to send."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


class HeaderFields(dict[str, str]):
    """Request headers by lower-case name. `items` and `get_all` also return repeated headers."""

    repeated: Sequence[tuple[str, str]] = ()

    def items(self) -> Any:
        return [*super().items(), *self.repeated]

    def get_all(self, name: str) -> list[str]:
        if name not in self:
            return []
        if not self.repeated:
            return [self[name]]
        return [value for other, value in self.items() if other == name]


def header_fields(name_lines: bytes, value_lines: bytes) -> HeaderFields:
    """Decode a request's headers, given as one line for each name and one line for each value."""
    names, values = _lower_names(name_lines), value_lines.decode("latin-1").split("\n")
    fields = HeaderFields(zip(names, values))  # noqa: B905
    if len(fields) == len(names):
        return fields
    fields, repeated = HeaderFields(), []
    for name, value in zip(names, values, strict=True):
        if name not in fields:
            fields[name] = value
        elif name in _ETAG_LISTS:
            # Without a space, which is also how an S3 signature joins them.
            fields[name] += f",{value}"
        else:
            repeated.append((name, value))
    fields.repeated = repeated
    return fields


# Each kind of client sends the same names in the same order. The cache is small, because keys can be large.
@lru_cache(64)
def _lower_names(name_lines: bytes) -> tuple[str, ...]:
    return tuple(name_lines.decode().lower().split())


@lru_cache(_CACHE_SIZE)
def _is_host(text: str) -> bool:
    return _HOST.fullmatch(text) is not None


def check_request(version: str, fields: HeaderFields) -> None:
    """Raise HttpProtocolError for a request that a proxy might interpret differently (RFC 9112, 3.2, 6.1)."""
    if version not in ("1.1", "1.0"):
        raise HttpProtocolError(505, "unsupported HTTP version; use HTTP/1.1")
    host = fields.get("host")
    if host is None:
        if version == "1.1":
            raise HttpProtocolError(400, "the request has no Host header")
    elif fields.repeated and len(fields.get_all("host")) > 1:
        raise HttpProtocolError(400, "the request has more than one Host header")
    elif not _is_host(host):
        raise HttpProtocolError(400, "the Host header is not a valid ASCII host name or address")
    if "transfer-encoding" in fields:
        *others, last = ",".join(fields.get_all("transfer-encoding")).lower().split(",")
        if version == "1.0" or last.strip() != "chunked":
            raise HttpProtocolError(400, "Transfer-Encoding requires HTTP/1.1 and must end with chunked")
        if others:
            raise HttpProtocolError(501, "unsupported Transfer-Encoding; only chunked is supported")


def origin_form(method: str, target: bytes, fields: HeaderFields) -> bytes:
    """Return the path and query of an absolute URL target, whose host replaces Host (RFC 9112, 3.2.2)."""
    if method == "OPTIONS" and target == b"*":
        return target
    url = _ABSOLUTE.fullmatch(target)
    if url is None or not _is_host(host := url[1].decode("latin-1")):
        raise HttpProtocolError(400, "the request target is neither a path nor a URL")
    fields["host"] = host
    return b"/" + url[2]


class ResponseHead(Struct, frozen=True, gc=False):
    """A serialized status line and headers, without Date and connection headers, and the body length."""

    lines: bytes
    length: int | None


def response_head(status: int, headers: Sequence[tuple[str, str]], length: int | None) -> ResponseHead:
    """Serialize a response head. `length` overrides Content-Length. Raises ValueError for a bad header."""
    lines = [f"HTTP/1.1 {status} {_PHRASES.get(status, '')}\r\n"]
    for name, value in headers:
        if name not in _USUAL_NAMES:
            if not _TOKEN.fullmatch(name):
                raise ValueError(f"the header name {name!a} has a character that HTTP does not allow")
            if (lower := name.lower()) in ("content-length", "date"):
                length = int(value) if length is None and lower != "date" else length
                continue
        if not (value.isascii() and value.isprintable()) and not _VALUE.fullmatch(value):
            raise ValueError(f"the header field {name!a} has a character that HTTP does not allow")
        lines.append(f"{name}: {value}\r\n")
    if length is not None and status != 204:
        lines.append(f"content-length: {length}\r\n")
    return ResponseHead("".join(lines).encode("latin-1"), length)
