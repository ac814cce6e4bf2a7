"""The request line and the headers with which a visitor's request reaches an upstream. There is no I/O."""

import re
from collections.abc import Container, Mapping
from typing import Final
from urllib.parse import quote, unquote

from msgspec import Struct, field

from dws.protocol.addresses import split_netloc
from dws.tenancy.upstreams import Upstream
from dws.web.server.forwarding import FORGEABLE, folded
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
        base_path: What precedes the path that the upstream gets.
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
    base_path: str = ""


def changed_headers(headers: Headers, changes: HeaderChanges) -> Headers:
    """Return the headers after a proxy's rules, which apply to every spelling of a name."""
    names = set(map(folded, changes))
    kept = [it for it in headers if folded(it[0]) not in names]
    return kept + [(name, it) for name, it in changes.items() if it is not None]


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
    forwarded, via, has_length = "", [], request.method in _EXPECT_BODY
    kept: Headers = []
    for name, value in request.headers:
        if name not in _REPLACED:
            if name[0] != "x" or not FORGEABLE.fullmatch(name) or name in request.vouched:
                kept.append((request.spelling[name], value))
        elif name == "forwarded":
            forwarded = value  # the last one is the gateway's own
        elif name == "via":
            via.append(value)
        elif name == "content-length":
            has_length = True
    hops = ", ".join(via)
    if hops.count(" dws") >= _HOPS_MAX:
        raise HttpError(502, "an upstream leads back to this proxy; use the application's own address")
    client = split_netloc(request.client)[0]
    own = (
        ("Host", upstream.tls_authority if upstream.scheme == "https" else request.host or upstream.host),
        ("Forwarded", forwarded), ("X-Forwarded-For", client), ("X-Real-IP", client),
        ("X-Forwarded-Host", request.host), ("X-Forwarded-Proto", request.scheme),
        ("X-Forwarded-Prefix", quote(request.root, _IN_PATH) if upstream.strip_prefix else ""),
    )  # fmt: skip
    headers = [it for it in own if it[1]] + kept
    if request.changes:
        of_rules = {name: it for name, it in request.changes.items() if name not in request.vouched}
        changes = {**changes, **of_rules}
    if changes:
        headers = changed_headers(headers, {usual_spelling(name): it for name, it in changes.items()})
    if hops:
        headers.append(("Via", hops))
    if request.upgrade:
        headers += ("Connection", "Upgrade"), ("Upgrade", request.upgrade)
    if request.size < 0:
        headers.append(("Transfer-Encoding", "chunked"))
    elif request.size or has_length:
        headers.append(("Content-Length", str(request.size)))
    target = request.base_path + upstream_target(request, upstream.strip_prefix)
    head = "\r\n".join([f"{request.method} {target} HTTP/1.1", *map(": ".join, headers), "\r\n"])
    if not (_TARGET.fullmatch(target) and head.count("\n") == head.count("\r") == len(headers) + 2):
        raise HttpError(400, "the request's target or headers contain a space or a line break")
    return head.encode("latin-1", "replace")
