"""What an admin access key may send through the tunnel. The nodes then check the admin client role."""

from msgspec.structs import replace

from dws.errors import BadRequest, NotAllowed
from dws.protocol import messages
from dws.protocol.messages import Relay
from dws.protocol.roles import ADMIN, ALLOWED

Request = messages.ClientRequest | messages.PageRequest


def checked_request(body: bytes | memoryview, author: str, *, is_for_balancer: bool) -> Request:
    """Return the request to forward for the access key that `author` names. Raises DwsError."""
    request = _decoded(body, is_for_balancer)
    if isinstance(request, Relay):
        if isinstance(inner := _decoded(request.request, True), Relay):
            raise BadRequest("a relayed request cannot be relayed again")
        return replace(request, request=messages.encode(inner))
    return request


def _decoded(body: bytes | memoryview, is_for_balancer: bool) -> Request:
    decode = messages.decode_client_request if is_for_balancer else messages.decode_page_request
    try:
        request: Request = decode(body)
    except messages.MalformedMessage as error:
        raise BadRequest(f"this is not a client's request: {error}") from None
    if type(request) not in ALLOWED[ADMIN]:
        raise NotAllowed(f"permission denied: only nodes may send {type(request).__name__}")
    return request
