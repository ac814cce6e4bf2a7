"""The header fields of a request, and their validation (RFC 9112).

A browser sends more than a dozen fields, and a request for a static file depends on few of them. Those few
are picked out as bytes when the request is parsed. The others are decoded only if a handler asks for them.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final

from msgspec import Struct

from dws.protocol.addresses import host_name
from dws.protocol.limits import HEAD_MAX_BYTES
from dws.web.server.headers import HttpError, Spelling

_HOST: Final = re.compile(rb"(\[[\w:.%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:\d*)?")
_ABSOLUTE: Final = re.compile(rb"https?://([^/?#]+)/?(.*)", re.IGNORECASE)
#: Repeated lines of these fields are joined into one list (RFC 9110, 5.3), so that no handler can miss one.
_LISTS: Final = frozenset({"if-match", "if-none-match", "x-forwarded-for", "forwarded", "x-real-ip"})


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


class KnownFields(Struct, gc=False):
    """The header fields that serving a static file depends on. Each attribute is named after its field.

    An absent field is None. A value may end with whitespace, which `text_of` removes.
    """

    host: bytes | None = None
    transfer_encoding: bytes | None = None
    upgrade: bytes | None = None
    cookie: bytes | None = None
    accept: bytes | None = None
    accept_encoding: bytes | None = None
    origin: bytes | None = None
    referer: bytes | None = None
    sec_fetch_dest: bytes | None = None
    sec_purpose: bytes | None = None
    purpose: bytes | None = None
    range: bytes | None = None
    if_none_match: bytes | None = None
    if_modified_since: bytes | None = None
    if_match: bytes | None = None
    if_unmodified_since: bytes | None = None
    if_range: bytes | None = None
    x_forwarded_proto: bytes | None = None
    authorization: bytes | None = None
    x_forwarded_for: bytes | None = None
    forwarded: bytes | None = None
    x_real_ip: bytes | None = None


NO_FIELDS: Final = KnownFields()
_KNOWN_NAMES: Final = tuple(name.replace("_", "-") for name in KnownFields.__struct_fields__)

#: A request's header fields as parsed: name, value, name, value, and so on.
RawFields = list[bytes]
#: Selects the values of the known fields from a request's raw fields, which are followed by one None.
_Selector = Callable[[list[bytes | None]], tuple[bytes | None, ...]]


def head_too_large() -> HttpError:
    return HttpError(431, f"request line and headers too large (limit: {HEAD_MAX_BYTES:,} bytes)")


def text_of(value: bytes) -> str:
    return value.rstrip().decode("latin-1")


def header_fields(raw: RawFields) -> HeaderFields:
    """Decode all headers of a request."""
    fields, repeated = HeaderFields(), []
    for name, value in zip(_lower_names(b"\n".join(raw[::2])), map(text_of, raw[1::2]), strict=True):
        if name not in fields:
            fields[name] = value
        elif name in _LISTS:
            # Without a space, which is also how an S3 signature joins them.
            fields[name] += f",{value}"
        else:
            repeated.append((name, value))
    fields.repeated = repeated
    return fields


def known_fields(fields: Mapping[str, str | None]) -> KnownFields:
    """Return the known fields among decoded headers."""
    values = map(fields.get, _KNOWN_NAMES)
    return KnownFields(*[None if value is None else value.encode("latin-1", "replace") for value in values])


def checked_fields(version: str, raw: RawFields) -> KnownFields:
    """Return the known fields of a request.

    Raises HttpError for a request that a proxy might interpret differently (RFC 9112, 3.2, 6.1).
    """
    if version not in ("1.1", "1.0"):
        raise HttpError(505, "unsupported HTTP version; use HTTP/1.1")
    if select := _selector(b"\n".join(raw[::2])):
        known = KnownFields(*select([*raw, None]))
    else:
        known = known_fields(fields := header_fields(raw))
        if len(fields.get_all("host")) > 1:
            raise HttpError(400, "the request has more than one Host header")
    if known.host is None:
        if version == "1.1":
            raise HttpError(400, "the request has no Host header")
    elif not _is_host(known.host):
        raise HttpError(400, "the Host header is not a valid ASCII host name or address")
    if known.transfer_encoding is not None:
        _check_codings(version, header_fields(raw).get_all("transfer-encoding"))
    return known


# Each kind of client sends the same names in the same order. The cache is small, because keys can be large.
@lru_cache(64)
def _selector(name_lines: bytes) -> _Selector | None:
    """Return the selector for requests with these header names, or None if a known field is repeated."""
    names = _lower_names(name_lines)
    if any(names.count(name) > 1 for name in _KNOWN_NAMES):
        return None
    return itemgetter(*[2 * names.index(name) + 1 if name in names else -1 for name in _KNOWN_NAMES])


@lru_cache(32)
def spelling_of(name_lines: bytes) -> Spelling:
    return Spelling(zip(_lower_names(name_lines), name_lines.decode().split(), strict=True))


def _lower_names(name_lines: bytes) -> list[str]:
    return name_lines.decode().lower().split()


@lru_cache(256)
def _is_host(value: bytes) -> bool:
    return _HOST.fullmatch(value.rstrip()) is not None


def _check_codings(version: str, transfer_encodings: list[str]) -> None:
    *others, last = ",".join(transfer_encodings).lower().split(",")
    if version == "1.0" or last.strip() != "chunked":
        raise HttpError(400, "Transfer-Encoding requires HTTP/1.1 and must end with chunked")
    if others:
        raise HttpError(501, "unsupported Transfer-Encoding; only chunked is supported")


def host_of(fields: KnownFields) -> str:
    """Return a request's host name in lower case and without the port, or "" if it has none."""
    return host_name(fields.host.decode()) if fields.host else ""


def origin_form(method: str, target: bytes, known: KnownFields) -> bytes:
    """Return the path and query of an absolute URL target, whose host replaces Host (RFC 9112, 3.2.2)."""
    if method == "OPTIONS" and target == b"*":
        return target
    url = _ABSOLUTE.fullmatch(target)
    if url is None or not _is_host(url[1]):
        raise HttpError(400, "the request target is neither a path nor a URL")
    known.host = url[1]
    return b"/" + url[2]
