"""Opens the WebSocket of a tunnel. Redirects are not followed, so the token reaches only the given URL."""

import socket
import ssl
from contextlib import ExitStack
from typing import Final, NamedTuple
from urllib.parse import unquote, unquote_to_bytes

from websockets.client import ClientProtocol
from websockets.http11 import Response
from websockets.typing import Subprotocol
from websockets.uri import parse_uri

from dws.client.tunnel import AUTHOR_FIELD, PATH, PIECE_MAX_BYTES, PUBLIC_KEY_FIELD, SUBPROTOCOL, Identity
from dws.errors import GatewayUnreachable, NotAllowed

_TIMEOUT_S: Final = 10.0


class Opened(NamedTuple):
    socket: socket.socket
    protocol: ClientProtocol
    identity: Identity


class Opener:
    """Opens WebSockets to the gateway at `url`, one at a time."""

    def __init__(self, url: str, token: str) -> None:
        self._url, self._token = url, token

    def open(self) -> Opened:
        """Block until the gateway has accepted the token.

        Raises GatewayUnreachable if another attempt may succeed, and any other DwsError if not.
        """
        uri = parse_uri("ws" + self._url.removeprefix("http") + PATH)
        protocol = ClientProtocol(uri, subprotocols=[Subprotocol(SUBPROTOCOL)], max_size=PIECE_MAX_BYTES)
        request = protocol.connect()
        request.headers["Authorization"] = f"Bearer {self._token}"
        protocol.send_request(request)
        with ExitStack() as stack:
            try:
                stream = stack.enter_context(socket.create_connection((uri.host, uri.port), _TIMEOUT_S))
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if uri.secure:
                    context = ssl.create_default_context()
                    stream = stack.enter_context(context.wrap_socket(stream, server_hostname=uri.host))
                stream.sendall(b"".join(protocol.data_to_send()))
                while not (events := protocol.events_received()):
                    if not (data := stream.recv(PIECE_MAX_BYTES)):
                        raise ConnectionError("the connection was closed")
                    protocol.receive_data(data)
            except OSError as error:
                raise GatewayUnreachable(f"no answer from {self._url}: {error}") from None
            response = events[0]
            assert isinstance(response, Response)
            if protocol.handshake_exc is not None:
                kind = NotAllowed if response.status_code in (401, 403) else GatewayUnreachable
                raise kind(f"{self._url}: {bytes(response.body or b'').decode().strip()}")
            stack.pop_all()
        fields = response.headers
        identity = Identity(unquote_to_bytes(fields[PUBLIC_KEY_FIELD]), unquote(fields[AUTHOR_FIELD]))
        return Opened(stream, protocol, identity)
