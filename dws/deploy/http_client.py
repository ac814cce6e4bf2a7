"""An HTTP client that sends deploy steps to a gateway.

Redirects are not followed, so the token reaches only that gateway. The token never appears in an error.
"""

from contextlib import closing, suppress
from http.client import HTTPException, HTTPResponse
from io import BytesIO
from pathlib import Path
from socket import socket
from typing import BinaryIO, Final, TypeVar
from urllib.parse import quote

import msgspec

from dws.auth.sending import token_to_send
from dws.deploy.store import Step, StepResult
from dws.errors import ConfigError, DwsError, GatewayUnreachable, NotAllowed, Unreachable, from_code
from dws.hazards import Hazard, Unsafe
from dws.protocol.addresses import ascii_url
from dws.protocol.limits import MIB
from dws.protocol.releases import DEPLOY
from dws.sdk.tunnel.dialing import Connect, Dialer, no_answer

#: The response headers that carry the code and the reason of a DwsError.
ERROR_FIELD: Final = "dws-error"
REASON_FIELD: Final = "dws-error-reason"
#: How long a request may go without progress. It is longer than the timeout of a put in the gateway.
_SILENCE_MAX_S: Final = 120.0
_UNAVAILABLE: Final = (502, 503, 504)
_RESPONSE_MAX_BYTES: Final = 16 * MIB
#: A client that accepts this type gets the hazards of a refused change, instead of a line of text.
JSON_TYPE: Final = "application/json"
#: The route at which a gateway applies a file for a non-admin access key. Reverse proxies that
#: forward the tunnel also forward the paths below it.
APPLY: Final = "/_dws/tunnel/apply"
_Result = TypeVar("_Result")


class GatewayLink:
    """Sends a deploy's requests to the HTTP gateway at `url`. `token` is empty if authentication is off."""

    def __init__(self, url: str, site: str, token: str, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.outage_s = 0.0
        try:
            self._url = ascii_url(url)
            self._dialer = Dialer(self._url)
        except ValueError as error:
            raise ConfigError(f"invalid gateway URL {url[:80]!r}: {error}") from None
        self._site = site
        self._path = f"{DEPLOY}{quote(site)}/"
        token = token_to_send(self._url, token)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}

    def take(self, step: Step) -> StepResult:
        return self.post(self._path, step, StepResult)

    def post(self, path: str, message: object, result_type: type[_Result]) -> _Result:
        body = msgspec.msgpack.encode(message)
        headers = {"content-length": str(len(body)), "accept": f"application/vnd.msgpack, {JSON_TYPE}"}
        return self._request("POST", path, BytesIO(body), self._headers | headers, result_type)

    def store_large(self, digest: bytes, path: Path) -> None:
        with path.open("rb") as file:
            self._request("PUT", f"{self._path}?{digest.hex()}", file, self._headers, StepResult)

    def _request(
        self, method: str, target: str, body: BinaryIO, headers: dict[str, str], result_type: type[_Result]
    ) -> _Result:
        try:
            stream = self._dialer.open(self._connect_if_alive, self.timeout_s)
            with closing(self._dialer.http_over(stream)) as connection:
                stream.settimeout(max(self.timeout_s, _SILENCE_MAX_S))
                connection.request(method, target, body, headers)
                with connection.getresponse() as response:
                    data = response.read(_RESPONSE_MAX_BYTES)
        except Unreachable as error:
            raise GatewayUnreachable(str(error)) from None
        except (OSError, HTTPException) as error:
            self._dialer.avoid_latest_address()
            raise GatewayUnreachable(str(no_answer(self._url, error))) from None
        if response.status in _UNAVAILABLE:
            self._dialer.avoid_latest_address()
        if response.status != 200:
            raise self._error(response, data)
        # The URL has proved right, so a later failure is probably temporary.
        self.outage_s = 2 * self.timeout_s
        try:
            return msgspec.msgpack.decode(data, type=result_type)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise GatewayUnreachable(f"{self._url} sent a truncated response or is not a gateway") from None

    def _connect_if_alive(self, connect: Connect, is_in_doubt: bool) -> socket:
        # A step may take minutes, so a quick request has to tell whether an address hangs.
        if is_in_doubt:
            with closing(self._dialer.http_over(connect())) as probe:
                probe.request("OPTIONS", self._path)
                with probe.getresponse() as response:
                    if response.status in _UNAVAILABLE:
                        raise self._error(response, b"")
        return connect()

    def _error(self, response: HTTPResponse, body: bytes) -> DwsError:
        text = "".join(filter(str.isprintable, body[:500].decode(errors="replace")))
        status = response.status
        if code := response.getheader(ERROR_FIELD):
            if response.getheader("content-type") == JSON_TYPE:
                with suppress(msgspec.DecodeError):  # a truncated refusal is still a refusal
                    return Unsafe([Hazard(**it) for it in msgspec.json.decode(body)["hazards"]])
            return from_code(code, text, response.getheader(REASON_FIELD, ""))
        if status in (401, 403):
            why = text if self._headers or status == 403 else "a token is required"
            grant = f"--deploy {self._site}/"
            advice = (
                f"set DWS_TOKEN to a token from `dws access-key create NAME {grant}` or `dws token {grant}`,"
                " or run `dws login` with such an access key"
            )
            return NotAllowed(f"{self._url} denied access: {why}; {advice}")
        if status in _UNAVAILABLE:
            return GatewayUnreachable(f"{self._url} returned HTTP {status}")
        advice = f"check that it is a dws gateway and that any proxy forwards {DEPLOY}/ without a size limit"
        if status == 308 and self._url.startswith("http:"):
            advice = "use the gateway's https:// URL"
        elif status == 405:
            advice = f"a site's domain is read-only, so use the gateway's own name. Otherwise {advice}"
        return DwsError(f"{self._url} returned HTTP {status}; {advice}")
