"""The console's HTTP messages: typed parameters, JSON responses and errors, and security headers."""

from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl

import msgspec
from msgspec import Struct

from dws.errors import BadRequest, OverBound
from dws.protocol.limits import KIB
from dws.protocol.names import parse_version
from dws.web.server.bodies import BodyReader
from dws.web.server.exchange import Exchange
from dws.web.server.headers import NO_STORE, NOSNIFF, Headers

_BODY_MAX_BYTES: Final = 64 * KIB

_Struct = TypeVar("_Struct", bound=Struct)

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


class Parameters(Struct, forbid_unknown_fields=True):
    """The base class of an API request's parameters. A misspelled one is an error."""

    @property
    def given(self) -> dict[str, Any]:
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}


class Named(Parameters):
    name: str


class SiteName(Parameters):
    site: str


class Consenting(Parameters, kw_only=True):
    """The parameters that accept the hazards of a change."""

    allow_public: bool = False
    allow_losses: bool = False
    allow_secret: tuple[str, ...] = ()

    @property
    def accepted(self) -> dict[str, Any]:
        """The same parameters as arguments for the client."""
        return {name: getattr(self, name) for name in Consenting.__struct_fields__}


class _DryRun(Struct):
    dry_run: bool = False


def is_dry_run(request: Exchange) -> bool:
    return query_of(request, _DryRun).dry_run


def query_of(request: Exchange, kind: type[_Struct], *, takes_dry_run: bool = False) -> _Struct:
    """Return the parameters in a request's URL. With `takes_dry_run`, leave that one to `is_dry_run`."""
    try:
        fields = parse_qsl(request.query_string, keep_blank_values=True, errors="strict")
        query: dict[str, object] = dict(it for it in fields if not (takes_dry_run and it[0] == "dry_run"))
        if "allow_secret" in query:  # the only parameter that can be repeated
            query["allow_secret"] = [value for name, value in fields if name == "allow_secret"]
        return msgspec.convert(query, kind, strict=False)
    except (UnicodeDecodeError, msgspec.ValidationError) as error:
        raise BadRequest(f"invalid query: {error}") from None


async def body_of(reader: BodyReader, kind: type[_Struct]) -> _Struct:
    body = b"".join(await reader.up_to(_BODY_MAX_BYTES))
    if len(body) > _BODY_MAX_BYTES:
        raise OverBound(f"request body too large (limit: {_BODY_MAX_BYTES:,} bytes)")
    return decoded(body, kind)


def decoded(text: bytes, kind: type[_Struct]) -> _Struct:
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"invalid JSON in the request body: {error}") from None


def version_in(text: str) -> int:
    """Parse a page version such as 3.17. The empty string gives 0."""
    try:
        return parse_version(text) if text else 0
    except ValueError as error:
        raise BadRequest(str(error)) from None


def send_json(request: Exchange, document: object, status: int = 200) -> None:
    request.response_bytes(status, _JSON, msgspec.json.encode(document))


def send_error(request: Exchange, status: int, text: str, more: tuple[tuple[str, str], ...] = ()) -> None:
    request.response_bytes(status, [*_JSON, *more], msgspec.json.encode({"error": text}))
