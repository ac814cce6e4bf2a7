"""The translation between HTTP/2's header fields and the HTTP/1.1 form that all handlers use (RFC 9113, 8).

Handlers therefore apply the same rules to both protocols, and cache one serialized head for both.
"""

from functools import lru_cache
from typing import Final
from urllib.parse import unquote

from dws.protocol.limits import HEAD_MAX_BYTES, KIB
from dws.web.server.exchange import Channel, Exchange
from dws.web.server.headers import HttpError
from dws.web.server.nghttp2.session import PackedFields, RequestReceived
from dws.web.server.parser import OTHER_METHOD, is_known_method, quoted_target
from dws.web.server.request_fields import NO_FIELDS, RawFields, checked_fields, head_too_large

_VERSION: Final = "2.0"
_COLON: Final = ord(":")
#: A client must reject a response that has one of these fields.
_CONNECTION_FIELDS: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade"}
)
_CACHED_HEAD_MAX_BYTES: Final = 2 * KIB


def exchange_of(request: RequestReceived, channel: Channel) -> Exchange:
    """Return the exchange for a request. Its `refusal` is set if HTTP/1.1 would refuse the same request."""
    fields, pseudo, start = request.fields, {}, 0
    while start < len(fields) and fields[start][0] == _COLON:
        pseudo[fields[start]] = fields[start + 1]
        start += 2
    fields, method = fields[start:], pseudo[b":method"]
    path, mark, query = quoted_target(pseudo.get(b":path", b"")).decode().partition("#")[0].partition("?")
    try:
        if request.size_bytes > HEAD_MAX_BYTES:
            fields = []
            raise head_too_large()
        refusal = None if is_known_method(method) else OTHER_METHOD
        if pseudo[b":scheme"].lower() not in (b"https", b"http"):
            # The library checks the path only for these schemes.
            raise HttpError(400, "the request's scheme is neither https nor http")
        fields = _http1_fields(fields, pseudo.get(b":authority"), has_body=request.has_body)
        known = checked_fields("1.1", fields)
    except HttpError as error:
        # The original's traceback would form a reference cycle that holds the whole connection.
        known, refusal = NO_FIELDS, HttpError(error.status, error.text)
    return Exchange(
        channel, method.decode("latin-1"), _VERSION, path, unquote(path) if "%" in path else path, query,
        known, fields, refusal=refusal, is_received=not request.has_body,
        has_empty_query=bool(mark) and not query,
    )  # fmt: skip


def _http1_fields(fields: RawFields, authority: bytes | None, *, has_body: bool) -> RawFields:
    names = fields[::2]
    if authority is not None:
        if b"host" not in names:
            fields += b"host", authority
        elif fields[2 * names.index(b"host") + 1].lower() != authority.lower():
            raise HttpError(400, "the Host header differs from the :authority field")
    if has_body and b"content-length" not in names:
        fields += b"transfer-encoding", b"chunked"
    return _with_joined_cookies(fields) if names.count(b"cookie") > 1 else fields


def _with_joined_cookies(fields: RawFields) -> RawFields:
    """Return the fields with one Cookie field. Browsers send one for each cookie, which compresses better."""
    others: RawFields = []
    cookies = []
    for name, value in zip(fields[::2], fields[1::2], strict=True):
        if name == b"cookie":
            cookies.append(value)
        else:
            others += name, value
    return [*others, b"cookie", b"; ".join(cookies)]


def response_fields(lines: bytes) -> PackedFields:
    """Translate serialized header lines, which may begin with a status line."""
    return _cached_translation(lines) if len(lines) <= _CACHED_HEAD_MAX_BYTES else _translation(lines)


def _translation(lines: bytes) -> PackedFields:
    fields = []
    if lines.startswith(b"HTTP/"):
        status_line, _, lines = lines.partition(b"\r\n")
        fields.append((b":status", status_line.split()[1]))
    for line in lines.splitlines():
        name, _, value = line.partition(b":")
        if (name := name.lower()) and name not in _CONNECTION_FIELDS:
            fields.append((name, value.strip()))
    return PackedFields(fields)


_cached_translation: Final = lru_cache(2048)(_translation)
