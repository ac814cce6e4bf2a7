"""The console's JSON responses and errors, and the security headers that all its responses have."""

from typing import Final

import msgspec

from dws.web.server.exchange import Exchange
from dws.web.server.headers import NO_STORE, NOSNIFF, Headers

ISOLATED: Final[Headers] = [
    NOSNIFF,
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    # Users' pages on the parent and sibling names are same-site, and could otherwise share its process.
    ("origin-agent-cluster", "?1"),
]
#: For everything but the console's own page. If a browser showed such a response, nothing in it would run.
INERT: Final[Headers] = [
    *ISOLATED,
    NO_STORE,
    ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
]
_JSON: Final[Headers] = [
    *INERT,
    ("content-type", "application/json"),
    ("cross-origin-resource-policy", "same-origin"),
]


def send_json(request: Exchange, document: object, status: int = 200) -> None:
    request.response_bytes(status, _JSON, msgspec.json.encode(document))


def send_error(request: Exchange, status: int, text: str, more: tuple[tuple[str, str], ...] = ()) -> None:
    request.response_bytes(status, [*_JSON, *more], msgspec.json.encode({"error": text}))
