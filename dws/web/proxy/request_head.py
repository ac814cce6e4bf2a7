"""The request line and the headers with which a visitor's request reaches an upstream. There is no I/O."""

import re
from collections.abc import Container, Mapping, Sequence
from typing import Final
from urllib.parse import quote, unquote

from msgspec import Struct, field

from dws.protocol.addresses import split_netloc
from dws.tenancy.upstreams import Upstream
from dws.web.server.forwarding import FORGEABLE, USER_FIELD, folded
from dws.web.server.headers import Headers, HttpError, Spelling, usual_spelling

#: The characters that a path may contain without percent-encoding.
_IN_PATH: Final = "/:@!$&'()*+,;=[]"
_TARGET: Final = re.compile(r"[!-~]+")
#: The headers that are written anew. The gateway has removed the hop-by-hop headers.
_REPLACED: Final = frozenset({"host", "expect", "content-length", "forwarded", "via"})
_EXPECT_BODY: Final = frozenset({"POST", "PUT", "PATCH"})
#: A request that has passed this many gateways is taken to be in a loop.
_HOPS_MAX: Final = 8

#: Header values by lower-case name. None removes a header.
HeaderChanges = Mapping[str, str | None]


class Request(Struct):
    """A visitor's request, without hop-by-hop headers. Most attributes are as in `AppRequest`.

    Attributes:
        vouched: The names of the headers that dws itself has set, and that an upstream may therefore trust.
        changes: What a domain's rules do to the other headers.
        values: What the placeholders in the proxy's own header changes stand for, if it has any.
        base_path: What precedes the path that the upstream gets.
        own_headers: The headers that dws adds to this one request.
        serialized: The proxy's changes and the other headers after them, by Host header and `strip_prefix`.
            Copies of a request that have the same client and headers share this.
    """

    method: str
    scheme: str
    host: str
    client: str
    root: str
    path: str
    headers: Headers
    size: int = 0
    target: str = ""
    upgrade: str = ""
    data: bytes = b""
    more: bool = False
    spelling: Spelling = field(default_factory=Spelling)
    vouched: Container[str] = ()
    changes: HeaderChanges | None = None
    values: Mapping[str, str] | None = None
    base_path: str = ""
    own_headers: tuple[tuple[str, str], ...] = ()
    serialized: dict[tuple[str, bool], tuple[HeaderChanges, str]] = field(default_factory=dict)


def changed_headers(headers: Headers, changes: HeaderChanges) -> Headers:
    """Return the headers after a proxy's rules, which apply to every spelling of a name."""
    names = set(map(folded, changes))
    kept = [it for it in headers if folded(it[0]) not in names]
    return kept + [(name, it) for name, it in changes.items() if it is not None]


def filled(changes: HeaderChanges, values: Mapping[str, str]) -> HeaderChanges:
    """Return changes of headers with the values of their placeholders."""
    for placeholder, value in values.items():
        changes = {name: it and it.replace(placeholder, value) for name, it in changes.items()}
    return changes


def all_changes(request: Request, changes: HeaderChanges) -> HeaderChanges:
    """Return what a proxy's own `changes`, and then its domain's rules, do to a request's headers."""
    if request.values:
        changes = filled(changes, request.values)
    if not request.changes:
        return changes
    return {**changes, **{name: it for name, it in request.changes.items() if name not in request.vouched}}


def upstream_target(request: Request, strip_prefix: bool) -> str:
    """Return the path and query as the visitor sent them, as far as the gateway has authorized that form."""
    root = request.root
    raw, mark, query = request.target.partition("?")
    if not root:
        return request.target
    raw_root = "/".join(raw.split("/")[: root.count("/") + 1])
    if raw.startswith("/") and unquote(raw_root) == root:
        rest = raw.removeprefix(raw_root)
    else:
        rest = quote(request.path, _IN_PATH)
    if root.isascii() or unquote(raw_root) != root:
        # An upstream that does not decode the prefix would take another spelling for a path outside it.
        raw_root = quote(root, _IN_PATH)
    # After two leading slashes, URL parsers expect a host name.
    return "/" + (rest if strip_prefix else raw_root + rest).lstrip("/\\") + mark + query


def request_head(request: Request, upstream: Upstream, changes: HeaderChanges) -> bytes:
    """Serialize a request for an upstream. Raises HttpError if it is invalid, or is in a loop.

    The framing is derived from the body's size alone, so the upstream cannot read it differently.
    """
    host = upstream.tls_authority if upstream.scheme == "https" else request.host or upstream.host
    known = request.serialized.get(key := (host, upstream.strip_prefix))
    if known is None or known[0] is not changes:
        known = request.serialized[key] = changes, _header_lines(request, *key, changes)
    target, own = request.base_path + upstream_target(request, upstream.strip_prefix), request.own_headers
    if not _TARGET.fullmatch(target):
        raise HttpError(400, "the request's target contains a space or a line break")
    if request.upgrade:
        own += ("Connection", "Upgrade"), ("Upgrade", request.upgrade)
    if request.size < 0:
        own += (("Transfer-Encoding", "chunked"),)
    elif request.size or request.method in _EXPECT_BODY or ("content-length", "0") in request.headers:
        own += (("Content-Length", str(request.size)),)
    head = f"{request.method} {target} HTTP/1.1\r\n{known[1]}{_lines(own) if own else ''}\r\n"
    return head.encode("latin-1", "replace")


def _header_lines(request: Request, host: str, strip_prefix: bool, changes: HeaderChanges) -> str:
    forwarded, via = "", []
    kept: Headers = []
    for name, value in request.headers:
        if name not in _REPLACED:
            if (
                name[0] != "x"
                or not FORGEABLE.fullmatch(name)
                or name in request.vouched
                or name == USER_FIELD
            ):
                kept.append((request.spelling[name], value))
        elif name == "forwarded":
            forwarded = value  # the last one is the gateway's own
        elif name == "via":
            via.append(value)
    hops = ", ".join(via)
    if hops.count(" dws") >= _HOPS_MAX:
        raise HttpError(502, "an upstream leads back to this proxy; use the application's own address")
    client = split_netloc(request.client)[0]
    own = (
        ("Host", host), ("Forwarded", forwarded), ("X-Forwarded-For", client), ("X-Real-IP", client),
        ("X-Forwarded-Host", request.host), ("X-Forwarded-Proto", request.scheme),
        ("X-Forwarded-Prefix", quote(request.root, _IN_PATH) if strip_prefix else ""),
    )  # fmt: skip
    headers = [it for it in own if it[1]] + kept
    if changes := all_changes(request, changes):
        headers = changed_headers(headers, {usual_spelling(name): it for name, it in changes.items()})
    return _lines([*headers, ("Via", hops)] if hops else headers)


def _lines(headers: Sequence[tuple[str, str]]) -> str:
    lines = "\r\n".join([*map(": ".join, headers), ""])
    if not lines.count("\n") == lines.count("\r") == len(headers):
        raise HttpError(400, "the request's headers contain a line break")
    return lines
