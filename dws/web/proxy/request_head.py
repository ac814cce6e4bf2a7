"""The request line and the headers with which a visitor's request reaches an upstream. There is no I/O."""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote

from dws.protocol.addresses import split_netloc
from dws.protocol.messages import AppRequest
from dws.tenancy.upstreams import Upstream
from dws.web.server.headers import Headers, HttpError

#: The characters that a path may contain without percent-encoding.
_IN_PATH: Final = "/:@!$&'()*+,;=[]"
_TARGET: Final = re.compile(r"[!-~]+")
#: Headers that an upstream trusts because its proxy sets them. CGI and WSGI read "_" and "-" alike.
_FORGEABLE: Final = re.compile(r"x[-_](forwarded[-_].*|real[-_]ip)")
#: The headers that are written anew. The gateway has removed the hop-by-hop headers.
_REPLACED: Final = frozenset({"host", "expect", "content-length", "forwarded", "via"})
_EXPECT_BODY: Final = frozenset({"POST", "PUT", "PATCH"})
#: A request that has passed this many gateways is taken to be in a loop.
_HOPS_MAX: Final = 8

#: Header values by lower-case name. None removes a header.
HeaderChanges = Mapping[str, str | None]


def changed_headers(headers: Headers, changes: HeaderChanges) -> Headers:
    """Return the headers after a proxy's rules. CGI and WSGI read "_" and "-" alike."""
    kept = [it for it in headers if it[0] not in changes and it[0].replace("_", "-") not in changes]
    return kept + [(name, it) for name, it in changes.items() if it is not None]


def upstream_target(request: AppRequest, strip_prefix: bool) -> str:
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


def request_head(request: AppRequest, upstream: Upstream, changes: HeaderChanges) -> bytes:
    """Serialize a request for an upstream. Raises HttpError if it is invalid, or is in a loop.

    The framing is derived from the body's size alone, so the upstream cannot read it differently.
    """
    forwarded, via, has_length = "", [], request.method in _EXPECT_BODY
    kept: Headers = []
    for field in request.headers:
        name = field[0]
        if name not in _REPLACED:
            if name[0] != "x" or not _FORGEABLE.fullmatch(name):
                kept.append(field)
        elif name == "forwarded":
            forwarded = field[1]  # the last one is the gateway's own
        elif name == "via":
            via.append(field[1])
        elif name == "content-length":
            has_length = True
    hops = ", ".join(via)
    if hops.count(" dws") >= _HOPS_MAX:
        raise HttpError(502, "an upstream leads back to this proxy; use the application's own address")
    client = split_netloc(request.client)[0]
    own = (
        ("host", upstream.tls_authority if upstream.scheme == "https" else request.host or upstream.host),
        ("forwarded", forwarded), ("x-forwarded-for", client), ("x-real-ip", client),
        ("x-forwarded-host", request.host), ("x-forwarded-proto", request.scheme),
        ("x-forwarded-prefix", quote(request.root, _IN_PATH) if upstream.strip_prefix else ""),
    )  # fmt: skip
    headers = [it for it in own if it[1]] + kept
    if changes:
        headers = changed_headers(headers, changes)
    if hops:
        headers.append(("via", hops))
    if request.websocket:
        headers += ("connection", "Upgrade"), ("upgrade", request.upgrade or "websocket")
    if request.size < 0:
        headers.append(("transfer-encoding", "chunked"))
    elif request.size or has_length:
        headers.append(("content-length", str(request.size)))
    target = upstream_target(request, upstream.strip_prefix)
    head = "\r\n".join([f"{request.method} {target} HTTP/1.1", *map(": ".join, headers), "\r\n"])
    if not (_TARGET.fullmatch(target) and head.count("\n") == head.count("\r") == len(headers) + 2):
        raise HttpError(400, "the request's target or headers contain a space or a line break")
    return head.encode("latin-1", "replace")
