"""The console's JSON responses and errors, and the security headers that all its responses have."""

from typing import Final

import msgspec

from dws.errors import (
    BadName,
    BadRequest,
    ConfigError,
    Conflict,
    DwsError,
    Full,
    NotAllowed,
    NotFound,
    OutcomeUnknown,
    OverBound,
    Refused,
)
from dws.httpd.exchange import Exchange
from dws.httpd.headers import NO_STORE, NOSNIFF, Headers

ISOLATED: Final[Headers] = [
    NOSNIFF,
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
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
#: NotAllowed refers to the console's own key, and not to the caller's.
_STATUS: Final[dict[type[DwsError], int]] = {
    BadName: 400, BadRequest: 400, ConfigError: 400, NotFound: 404, Conflict: 409, Refused: 409,
    OverBound: 413, NotAllowed: 503, OutcomeUnknown: 504, Full: 507,
}  # fmt: skip


def send_json(request: Exchange, document: object) -> None:
    request.response_bytes(200, _JSON, msgspec.json.encode(document))


def send_error(request: Exchange, status: int, text: str, more: tuple[tuple[str, str], ...] = ()) -> None:
    request.response_bytes(status, [*_JSON, *more], msgspec.json.encode({"error": text}))


def status_of(error: DwsError) -> int:
    return next((_STATUS[kind] for kind in type(error).__mro__ if kind in _STATUS), 503)
