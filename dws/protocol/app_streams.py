"""The rules about long requests on which HTTP processes and app workers agree.

A request uses one of its worker's slots only while its duration depends on the app alone. A *transfer* has a
body in several parts, and lasts as long as its visitor needs. A *stream* is a WebSocket or an event stream,
and may never end.
"""

from collections.abc import Sequence
from typing import Final

from dws.protocol.limits import KIB
from dws.protocol.messages import AppRequest

#: The size of a body's parts for a slow visitor, and for a fast one.
PART_MIN_BYTES: Final = 16 * KIB
PART_MAX_BYTES: Final = 256 * KIB

_EVENTS: Final = "text/event-stream"


def asks_for_stream(request: AppRequest) -> bool:
    """Return True for a WebSocket handshake, and for the request of a browser's EventSource."""
    return request.websocket or (("accept", _EVENTS) in request.headers and can_reconnect(request.method))


def is_event_stream(headers: Sequence[tuple[str, str]]) -> bool:
    """Return True if a response with these headers consists of server-sent events or a camera's frames."""
    fields = {name.lower(): value for name, value in headers}
    media_type = fields.get("content-type", "").partition(";")[0].strip().lower()
    return media_type in (_EVENTS, "multipart/x-mixed-replace") and "content-length" not in fields


def can_reconnect(method: str) -> bool:
    """Return True if the client can open a stream again. Repeating a POST would repeat its effects."""
    return method == "GET"
