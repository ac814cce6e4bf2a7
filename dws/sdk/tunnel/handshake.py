"""Opens the WebSocket of a tunnel. Redirects are not followed, so the token reaches only the given URL."""

import socket
import ssl
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from http.client import HTTPException, HTTPResponse
from typing import Final, NamedTuple
from urllib.parse import unquote, unquote_to_bytes, urlsplit

from websockets.protocol import Protocol, Side
from websockets.utils import accept_key, generate_key

from dws.auth.sending import token_to_send
from dws.client.tunnel import AUTHOR_FIELD, PATH, PIECE_MAX_BYTES, PUBLIC_KEY_FIELD, SUBPROTOCOL, Identity
from dws.errors import DwsError, GatewayUnreachable, NotAllowed
from dws.primitives.printable import printable
from dws.protocol.limits import KIB
from dws.sdk.tunnel.dialing import Connect, Dialer

#: This leaves a call with the default timeout of 10 s the time for a second attempt.
_TIMEOUT_S: Final = 6.0
_BODY_MAX_BYTES: Final = 4 * KIB

_QUOTE_MAX_CHARS: Final = 200
_OWN_NAME: Final = "use the gateway's own name, which is its --hostname or --public-url"
_FORWARD: Final = f"a reverse proxy must forward {PATH}"


def refusal(url: str, token: str, status: int, fields: Mapping[str, str], body: str) -> DwsError:
    """Return the error for a response. The names of its header `fields` are in lower case."""

    def quoted(text: str) -> str:
        return printable(text.replace(token, "TOKEN").strip())[:_QUOTE_MAX_CHARS]

    said = quoted(body) if fields.get("content-type", "").startswith("text/plain") else ""
    failure = f"{url} returned HTTP {status}" + (f" ({said})" if said else "")
    if "x-amz-request-id" in fields:
        return DwsError(f"{url} is an S3 endpoint; {_OWN_NAME}")
    if status in (401, 403):
        return _denial(url, status, said)
    if status in (408, 429) or (status >= 500 and status != 501):
        cause = "the gateway or the cluster's balancer is down or busy"
        return GatewayUnreachable(f"{failure}: {cause}; if this lasts, run `dws doctor` on a host")
    if 300 <= status < 400 and (location := fields.get("location")):
        remedy = "use the gateway's https:// URL" if url.startswith("http:") else _OWN_NAME
        target = quoted(location.removesuffix(PATH))
        return DwsError(f"{url} redirects to {target}, and a token never follows a redirect; {remedy}")
    if status == 426:
        remedy = f"{_FORWARD} with HTTP/1.1 and the headers Upgrade and Connection"
        return DwsError(f"{url} did not receive the request as a WebSocket; {remedy}")
    if status == 404 and "in the console" in said:
        return DwsError(f"{url} is the console; {_OWN_NAME}")
    if status == 400:
        return DwsError(f"{failure}; check the URL's scheme and port, and that it names a dws gateway")
    # A site chooses its own response to an unknown path, so these causes cannot be told apart.
    return DwsError(
        f"{failure} and opened no tunnel. If this is a site's domain, {_OWN_NAME}. Otherwise {_FORWARD}"
    )


def _denial(url: str, status: int, said: str) -> NotAllowed:
    if not said:  # a gateway always gives its reason in plain text
        return NotAllowed(f"{url} denied access with HTTP {status}; {_OWN_NAME}, and {_FORWARD}")
    remedy = "; get a token with `dws access-key create NAME --admin` on a host" if status == 401 else ""
    return NotAllowed(f"{url} denied access: {said}{remedy}")


class NotAnAdmin(NotAllowed):
    """The gateway has verified the token, but it does not belong to an admin access key."""


class Opened(NamedTuple):
    socket: socket.socket
    protocol: Protocol
    identity: Identity

    def close(self) -> None:
        self.socket.close()


class Opener:
    """Opens WebSockets to the gateway at `url`, one at a time."""

    def __init__(self, url: str, token: str) -> None:
        self._url, self._token = url, token_to_send(url, token)
        self._dialer = Dialer(url)
        self._has_succeeded = False

    def open(self) -> Opened:
        """Block until the gateway has accepted the token.

        Raises GatewayUnreachable if another attempt may succeed, and any other DwsError if not.
        """
        self._dialer.avoid_latest_address()  # a new connection is needed only after one has failed
        try:
            opened = self._dialer.open(self._shake_hands, _TIMEOUT_S)
        except DwsError as error:
            # The URL has proved right, so the cause may be an upgrade, or a change of the laptop's network.
            if self._has_succeeded and not isinstance(error, NotAllowed):
                raise GatewayUnreachable(str(error)) from None
            raise
        self._has_succeeded = True
        return opened

    def _shake_hands(self, connect: Connect, _is_in_doubt: bool) -> Opened:
        key = generate_key()
        with ExitStack() as stack:
            stream = stack.enter_context(connect())
            stream.sendall(self._request(key))
            # The parser of `websockets` rejects error pages that proxies send, such as those in HTTP/1.0.
            with HTTPResponse(stream) as response:
                response.begin()
                identity = self._identity(response, key)
                protocol = Protocol(Side.CLIENT, max_size=PIECE_MAX_BYTES)
                # The first frames may be in the response's buffer already.
                stream.setblocking(False)
                with suppress(ssl.SSLWantReadError):
                    protocol.receive_data(response.fp.read1())
            stack.pop_all()
        return Opened(stream, protocol, identity)

    def _request(self, key: str) -> bytes:
        return (
            f"GET {PATH} HTTP/1.1\r\nHost: {urlsplit(self._url).netloc}\r\nUser-Agent: dws\r\n"
            f"Authorization: Bearer {self._token}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}\r\n"
            f"Sec-WebSocket-Protocol: {SUBPROTOCOL}\r\n\r\n"
        ).encode()

    def _identity(self, response: HTTPResponse, key: str) -> Identity:
        """Return what the gateway has verified. Raises DwsError if the response opens no tunnel."""
        fields = {name.lower(): value for name, value in response.getheaders()}
        agreed = response.status, fields.get("sec-websocket-accept"), fields.get("sec-websocket-protocol")
        if agreed == (101, accept_key(key), SUBPROTOCOL) and {PUBLIC_KEY_FIELD, AUTHOR_FIELD} <= set(fields):
            return Identity(unquote_to_bytes(fields[PUBLIC_KEY_FIELD]), unquote(fields[AUTHOR_FIELD]))
        try:
            body = response.read(_BODY_MAX_BYTES).decode(errors="replace")
        except (OSError, HTTPException):
            body = ""  # the status still explains the failure
        error = refusal(self._url, self._token, response.status, fields, body)
        if response.status == 403 and "insufficient_scope" in fields.get("www-authenticate", ""):
            raise NotAnAdmin(str(error))
        raise error


def is_admin_token(url: str, token: str) -> bool:
    """Return whether a valid token may manage the cluster. Raise DwsError if it is invalid or unchecked."""
    try:
        Opener(url, token).open().socket.close()
    except NotAnAdmin:
        return False
    return True


def is_rejected(url: str, token: str) -> bool:
    try:
        is_admin_token(url, token)
    except NotAllowed:
        return True
    return False
