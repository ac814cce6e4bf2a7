"""HTTP/1.1 response headers and their serialization.

Header values are Latin-1 text. No value can inject a line into a response.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from msgspec import Struct

#: An HTTP token (RFC 9110), such as a header name.
TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
#: Header names that most responses have, and that are known to be valid.
_USUAL_NAMES: Final = frozenset(
    spelled for name in (
        "accept-ranges", "access-control-allow-origin", "access-control-expose-headers", "cache-control",
        "content-encoding", "content-type", "etag", "last-modified", "link", "location", "vary",
        "x-content-type-options",
    ) for spelled in (name, name.title())
)  # fmt: skip
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}
READS: Final = ("GET", "HEAD")
WITHOUT_BODY: Final = frozenset({204, 304})

Headers = list[tuple[str, str]]

ALLOW: Final = ("allow", "GET, HEAD, PUT, DELETE, OPTIONS")
ANY_ORIGIN: Final = ("access-control-allow-origin", "*")
NO_STORE: Final = ("cache-control", "no-store")
NOSNIFF: Final = ("x-content-type-options", "nosniff")
TEXT: Final = ("content-type", "text/plain; charset=utf-8")
TEXT_HEADERS: Final[Headers] = [TEXT, NO_STORE, ANY_ORIGIN, NOSNIFF]


class Spelling(dict[str, str]):
    """How the sender of a message wrote each lower-case header name. Some devices compare names exactly."""

    def __missing__(self, name: str) -> str:
        return usual_spelling(name)


@lru_cache(64)
def usual_spelling(name: str) -> str:
    return name.title().replace("Websocket", "WebSocket")


class HttpError(Exception):
    """An error that ends a request, with the status, message and additional headers to send.

    `reason` replaces the message in the logs. With a `body`, the response has only that and `headers`.
    """

    def __init__(
        self, status: int, text: str, headers: tuple[tuple[str, str], ...] = (), *, reason: str = "",
        body: bytes | None = None,
    ) -> None:  # fmt: skip
        super().__init__(text)
        self.status = status
        self.text = text
        self.headers = headers
        self.reason = reason or text
        self.body = body


class ResponseHead(Struct, frozen=True, gc=False):
    """A serialized status line and headers, without Date and connection headers, and the body length."""

    lines: bytes
    length: int | None


def is_header(name: str, value: str) -> bool:
    """Return True if HTTP allows this header name and value."""
    return bool(TOKEN.fullmatch(name) and _VALUE.fullmatch(value))


@lru_cache(64)
def status_line(status: int) -> bytes:
    return f"HTTP/1.1 {status} {_PHRASES.get(status, '')}\r\n".encode()


def response_head(status: int, headers: Sequence[tuple[str, str]], length: int | None) -> ResponseHead:
    """Serialize a response head. `length` overrides Content-Length. Raises ValueError for a bad header."""
    lines = []
    length_name = "content-length"
    for name, value in headers:
        if name not in _USUAL_NAMES:
            if not TOKEN.fullmatch(name):
                raise ValueError(f"the header name {name!a} has a character that HTTP does not allow")
            if (lower := name.lower()) in ("content-length", "date"):
                if lower != "date":
                    length_name, length = name, int(value) if length is None else length
                continue
        if not (value.isascii() and value.isprintable()) and not _VALUE.fullmatch(value):
            raise ValueError(f"the header field {name!a} has a character that HTTP does not allow")
        lines.append(f"{name}: {value}\r\n")
    if length is not None and status != 204:
        lines.append(f"{length_name}: {length}\r\n")
    return ResponseHead(status_line(status) + "".join(lines).encode("latin-1"), length)
