"""An HTTP client that sends deploy steps to a gateway.

Redirects are not followed, so the token reaches only that gateway. The token never appears in an error.
Certificates are verified against the system's certificate authorities, or those in SSL_CERT_FILE.
"""

import ssl
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import quote, urlsplit

import msgspec

from dws.deploy.store import Step, StepResult
from dws.errors import ConfigError, DwsError, ErrorReason, GatewayUnreachable, NotAllowed, Refused, from_code
from dws.protocol.addresses import ascii_url
from dws.protocol.limits import KIB, MIB
from dws.protocol.releases import DEPLOY

#: The response headers that carry the code and the reason of a DwsError.
ERROR_FIELD: Final = "dws-error"
REASON_FIELD: Final = "dws-error-reason"
#: How long a request may go without progress. It is longer than the timeout of a put in the gateway.
_SILENCE_MAX_S: Final = 120.0
#: A socket's timeout limits a whole `sendall`, so a body is sent in blocks that any line carries in time.
_BLOCK_BYTES: Final = 64 * KIB
_RESPONSE_MAX_BYTES: Final = 16 * MIB


class GatewayLink:
    """Sends a deploy's requests to the HTTP gateway at `url`. `token` is empty if authentication is off."""

    def __init__(self, url: str, site: str, token: str, timeout_s: float) -> None:
        if not (token.isascii() and token.isprintable()):
            raise ConfigError("DWS_TOKEN is not a valid token; set it to the line that `dws token` prints")
        self.timeout_s = timeout_s
        self.outage_s = 0.0
        try:
            self._url = ascii_url(url)
        except ValueError as error:
            raise ConfigError(f"invalid gateway URL {url[:80]!r}: {error}") from None
        self._site = site
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        secure = partial(HTTPSConnection, context=ssl.create_default_context())
        self._connection = secure if url.startswith("https:") else partial(HTTPConnection)

    def take(self, step: Step) -> StepResult:
        body = msgspec.msgpack.encode(step)
        return self._request("POST", "", BytesIO(body), self._headers | {"content-length": str(len(body))})

    def store_large(self, digest: bytes, path: Path) -> None:
        with path.open("rb") as file:
            self._request("PUT", f"?{digest.hex()}", file, self._headers)

    def _request(self, method: str, query: str, body: BinaryIO, headers: dict[str, str]) -> StepResult:
        host = urlsplit(self._url).netloc
        try:
            with closing(
                self._connection(host, timeout=self.timeout_s, blocksize=_BLOCK_BYTES)
            ) as connection:
                connection.connect()
                connection.sock.settimeout(max(self.timeout_s, _SILENCE_MAX_S))
                connection.request(method, f"{DEPLOY}{quote(self._site)}/{query}", body, headers)
                with connection.getresponse() as response:
                    data = response.read(_RESPONSE_MAX_BYTES)
        except ssl.SSLCertVerificationError as error:
            advice = f"{error.verify_message}; set SSL_CERT_FILE to trust your own certificate authority"
            raise ConfigError(f"cannot verify the certificate of {self._url}: {advice}") from None
        except (OSError, HTTPException) as error:
            if isinstance(error, ssl.SSLError) and error.reason == "TLSV1_UNRECOGNIZED_NAME":
                advice = "use the name in the gateway's --public-url, and see `dws cert ls`"
                raise ConfigError(f"{self._url} has no certificate for that name; {advice}") from None
            raise GatewayUnreachable(f"no answer from {self._url}: {error!r}") from None
        if response.status != 200:
            raise self._error(response, data)
        # The URL has proved right, so a later failure is probably temporary.
        self.outage_s = 2 * self.timeout_s
        try:
            return msgspec.msgpack.decode(data, type=StepResult)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise GatewayUnreachable(f"{self._url} sent a truncated response or is not a gateway") from None

    def _error(self, response: HTTPResponse, body: bytes) -> DwsError:
        text = "".join(filter(str.isprintable, body[:500].decode(errors="replace")))
        status = response.status
        if code := response.getheader(ERROR_FIELD):
            error = from_code(code, text, response.getheader(REASON_FIELD, ""))
            if status == 400 and error.reason == ErrorReason.OLD_NODE:  # the gateway does not know the step
                needs = "deploy messages, named previews and removing previews need dws 0.2.0 or later there"
                return Refused(f"{self._url} is too old: {needs}", reason=error.reason)
            return error
        if status in (401, 403):
            why = text if self._headers or status == 403 else "a token is required"
            grant = f"--deploy {self._site}/"
            advice = (
                f"set DWS_TOKEN to a token from `dws access-key create NAME {grant}` or `dws token {grant}`"
            )
            return NotAllowed(f"{self._url} denied access: {why}; {advice}")
        if status in (502, 503, 504):
            return GatewayUnreachable(f"{self._url} returned HTTP {status}")
        advice = f"check that it is a dws gateway and that any proxy forwards {DEPLOY}/ without a size limit"
        if status == 308 and self._url.startswith("http:"):
            advice = "use the gateway's https:// URL"
        elif status == 405:
            advice = f"a site's domain is read-only, so use the gateway's own name. Otherwise {advice}"
        return DwsError(f"{self._url} returned HTTP {status}; {advice}")
