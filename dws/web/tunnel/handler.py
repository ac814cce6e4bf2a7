"""The route that opens a tunnel for an admin access key."""

from urllib.parse import quote

from websockets.datastructures import Headers
from websockets.exceptions import InvalidHandshake
from websockets.http11 import Request
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from dws.client.tunnel import AUTHOR_FIELD, PATH, PUBLIC_KEY_FIELD, SUBPROTOCOL
from dws.web.base.auth.permission import Permission
from dws.web.base.link import ClusterLink
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import is_websocket_upgrade
from dws.web.server.headers import HttpError
from dws.web.tunnel.forwarder import Forwarder
from dws.web.tunnel.memory import OWNER
from dws.web.tunnel.session import TunnelSession
from dws.web.tunnel.websocket import BUFFERS_BYTES, EnvelopeSocket


class TunnelHandler:
    """The tunnels of one gateway process in a cluster with keys. Use it only on the event loop's thread."""

    def __init__(self, link: ClusterLink, permission: Permission) -> None:
        assert link.keyring is not None
        self._link = link
        self._permission = permission
        self._public_key = link.keyring.identity.public
        self._forwarder = Forwarder(link, link.keyring)

    def close(self) -> None:
        self._forwarder.close()

    async def handle(self, request: Exchange) -> None:
        """Serve a tunnel until it ends. Raises HttpError or DwsError if it cannot be opened."""

        def check_key() -> str:
            return self._permission.check_admin(request).author

        headers = [
            (AUTHOR_FIELD, quote(check_key())), (PUBLIC_KEY_FIELD, quote(self._public_key)),
            ("sec-websocket-accept", _accept_value(request)), ("sec-websocket-protocol", SUBPROTOCOL),
        ]  # fmt: skip
        with self._link.transfers.admit(request, OWNER) as claim:
            claim.add(BUFFERS_BYTES)
            socket = EnvelopeSocket(request, request.switch_protocols("websocket", headers))
            await TunnelSession(self._link, self._forwarder, socket, check_key, request.log_failure).run()


def _accept_value(request: Exchange) -> str:
    """Return the Sec-WebSocket-Accept header, or raise HttpError if the request is no valid handshake."""
    if not is_websocket_upgrade(request):
        text = f"{PATH} is a WebSocket; a reverse proxy must use HTTP/1.1 and forward Upgrade and Connection"
        raise HttpError(426, text)
    protocol = ServerProtocol(subprotocols=[Subprotocol(SUBPROTOCOL)])
    try:
        return protocol.process_request(Request(PATH, Headers(request.headers.items())))[0]
    except InvalidHandshake as error:
        raise HttpError(400, f"invalid WebSocket handshake: {error}") from None
