"""The question to a login service and its answer, as Caddy and Traefik have them in `forward_auth`.

The question is a GET without a body. It has the visitor's headers, and X-Forwarded-* headers that describe
the request. A status of 2xx admits the visitor, and any other response goes to the visitor instead.
"""

import re
from collections.abc import Iterable
from time import monotonic
from typing import Final
from urllib.parse import quote

from dws.protocol.addresses import url_path
from dws.protocol.app_streams import PART_MIN_BYTES
from dws.protocol.limits import MIB
from dws.protocol.urls import normalize_path
from dws.routing.admission import Login
from dws.web.base.content.conditional import private_headers
from dws.web.proxy.connection import UpstreamConnection, UpstreamError
from dws.web.proxy.request_head import Request
from dws.web.proxy.response_fields import ResponseFields
from dws.web.server.exchange import Exchange
from dws.web.server.headers import NO_STORE, READS, Headers, HttpError, is_header

TIMEOUT_S: Final = 15.0
_BODY_MAX_BYTES: Final = MIB
_PARENT_SEGMENT: Final = re.compile(r"[/\\]\.\.([/\\;]|$)")
#: Services prefer the first four to X-Forwarded-*. The others could make them answer 206, 304 or 412.
_NOT_SENT: Final = (
    "x-original-url", "x-original-uri", "x-original-method", "x-auth-request-redirect", "range", "if-match",
    "if-none-match", "if-modified-since", "if-unmodified-since",
)  # fmt: skip
#: The service needs the visitor's own credentials, even if it replaces them for the backend.
_CREDENTIALS: Final = ("authorization", "cookie")


def question_headers(exchange: Exchange) -> tuple[tuple[str, str], ...]:
    """Return the headers that describe the visitor's request to the service. Raises HttpError."""
    if _PARENT_SEGMENT.search(exchange.path):
        # The service may decide by the path, and could read it differently than the backend does.
        raise HttpError(400, "the path is ambiguous; remove its `..` segments")
    return ("X-Forwarded-Method", exchange.method), ("X-Forwarded-Uri", _uri(exchange))


def withheld_headers(copied: Iterable[str]) -> dict[str, None]:
    """Return the changes that remove those of the visitor's headers that the service must not get."""
    # Some services echo the headers of the request in their response.
    return dict.fromkeys((*_NOT_SENT, *(it for it in copied if it not in _CREDENTIALS)))


def _uri(exchange: Exchange) -> str:
    path = normalize_path(exchange.path)
    query = f"?{exchange.query_string}" if exchange.query_string else ""
    return (exchange.raw_path if path == exchange.path else url_path(path)) + query


class Answer:
    """The response of a login service. It is the `Visitor` of the relay that asks the service."""

    part_bytes = PART_MIN_BYTES
    pass_on = None

    def __init__(self, exchange: Exchange) -> None:
        self._status = 0
        self._headers: Headers = []
        self._body = b""
        self._exchange = exchange
        self._deadline = monotonic() + TIMEOUT_S

    def is_gone(self) -> bool:
        return monotonic() > self._deadline

    async def read(self) -> bytes:
        return b""

    async def respond(self, status: int, fields: ResponseFields, part: bytes, more: bool) -> None:
        self._status, self._headers, self._body = status, fields.headers(), part

    def switch(self, fields: ResponseFields, upstream: UpstreamConnection) -> None:
        raise UpstreamError("it switched protocols unexpectedly")

    async def write(self, part: bytes, more: bool) -> None:
        self._body += part
        if len(self._body) > _BODY_MAX_BYTES:
            raise UpstreamError(f"its response is too large (limit: {_BODY_MAX_BYTES:,} bytes)")

    def admit(self, login: Login, question: Request) -> dict[str, str]:
        """Return the headers for the backend, and pass on refreshed cookies. Raise HttpError if refused."""
        if not 200 <= self._status < 300:
            raise self._refusal(login, question)
        copied: dict[str, str] = {}
        for name, value in self._headers:
            if name in login.copied:
                copied[name] = f"{copied[name]}, {value}" if name in copied else value
            elif name == "set-cookie" and is_header(name, value):
                self._exchange.extra_lines += f"set-cookie: {value}\r\n".encode("latin-1")
        return copied

    def _refusal(self, login: Login, question: Request) -> HttpError:
        exchange, status, headers, body = self._exchange, self._status, self._headers, self._body
        is_browser = exchange.method in READS and b"text/html" in (exchange.known.accept or b"")
        if status == 401 and login.sign_in and is_browser:
            uri = _uri(exchange)
            location = login.sign_in.replace("{uri}", quote(uri, ""))
            location = location.replace("{url}", quote(f"{question.scheme}://{question.host}{uri}", ""))
            cookies = [it for it in headers if it[0] == "set-cookie"]
            status, headers, body = 302, [("location", location), *cookies], b""
        reason = f"the login service of {login.source} responded with status {self._status}"
        return HttpError(status, reason, tuple(private_headers([*headers, NO_STORE])), body=body)
