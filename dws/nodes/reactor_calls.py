"""The sockets on which a node sends requests, attached to the node's event loop."""

from collections.abc import Callable
from functools import partial

import zmq

from dws.protocol.limits import FRAME_MAX_BYTES
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls, Tag
from patterns.zeromq.curve import Secure
from patterns.zeromq.reactor import Reactor


def reactor_calls(
    context: "zmq.Context[zmq.Socket[bytes]]", reactor: Reactor, requester: Requester[Tag],
    secure: Secure | None, on_reply: Callable[[Tag, memoryview, "zmq.Frame | None"], None], quantum: int = 64,
) -> Calls[Tag]:  # fmt: skip
    """Return request sockets that each pass up to `quantum` replies to `on_reply` per loop iteration."""

    def drain(socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            if (received := calls.receive(socket)) is None:
                return
            on_reply(*received)

    def watch(socket: "zmq.Socket[bytes]", added: bool) -> None:
        if added:
            reactor.add(socket, partial(drain, socket), quantum, is_told=True)
        else:
            reactor.remove(socket)

    used = reactor.used
    calls = Calls(context, requester, watch, frame_max_bytes=FRAME_MAX_BYTES, used=used, secure=secure)
    return calls
