"""The server side of request/reply over a ZeroMQ ROUTER socket.

Sends never block. Messages with too many frames, and replies to disconnected peers, are counted and dropped.
REQ sockets are not supported, and get an error text so that they do not wait forever.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

import zmq

from patterns.errors import RemoteError
from patterns.request_reply import Replier
from patterns.zeromq.readiness import nobody_to_tell
from patterns.zeromq.sockets import COPIED_MAX_BYTES, is_readable

#: The send flags are precomputed, because combining two flags costs as much as sending a small frame.
_MORE: Final = zmq.SNDMORE | zmq.NOBLOCK
_USER_ID: Final = b"User-Id"
#: The default error text for a client that uses a REQ socket.
TO_REQ: Final = (
    b"this service does not support REQ sockets, which send an empty frame first; use a DEALER socket "
    b"and send the frame described in patterns/request_reply.py"
)

#: answer(peer, request frame, body, data frame or None)
Answer = Callable[[bytes, bytes, memoryview, "zmq.Frame | None"], None]
#: refuse(peer, request frame, reason): called for a frame with the wrong protocol version or realm
Refuse = Callable[[bytes, bytes, str], None]


class Service:
    """Reads requests from a ROUTER socket, passes them to the `answer` callback, and sends the replies.

    Args:
        used: Called with the socket on each send. A send can consume the socket's read notification, so the
            caller's poller must then check the socket for waiting messages.
        knows_users: Set this if the socket uses CURVE authentication. The `user` attribute then holds the
            authenticated user id of the current request's sender.
        to_req: The error text for clients that use an unsupported REQ socket, or b"" to send nothing.
    """

    def __init__(
        self, socket: "zmq.Socket[bytes]", replier: Replier[bytes], answer: Answer, refuse: Refuse,
        used: "Callable[[zmq.Socket[bytes]], None]" = nobody_to_tell, *, knows_users: bool = False,
        to_req: bytes = TO_REQ,
    ) -> None:  # fmt: skip
        self.socket = socket
        self.replier = replier
        self.counters: Counter[str] = Counter()
        self._answer = answer
        self._refuse = refuse
        self._used = used
        self._knows_users = knows_users
        self._to_req = to_req
        self.user = ""

    def drain(self, limit: int) -> int:
        """Handle up to `limit` messages and return their count. A lower count means the socket is empty."""
        socket, replier, answer = self.socket, self.replier, self._answer
        receive, knows_users = socket.recv, self._knows_users
        for handled in range(limit):
            # A single client sends one request at a time, and this check costs a third of a failed recv.
            if handled == 1 and not is_readable(socket):
                return handled
            try:
                peer = receive(zmq.NOBLOCK)
            except zmq.Again:
                return handled
            first = receive(copy=False)
            frame, data = first.bytes, None
            if knows_users:
                # Use the connection's authenticated id, because a peer can choose any routing id.
                self.user = first.get(_USER_ID)
            if first.more:
                data = receive(copy=False)
                if data.more:
                    self._skip_rest()
                    if not frame:
                        self._reject_req(peer)
                    continue
            try:
                body = replier.receive(frame)
            except RemoteError:
                self._refuse(peer, frame, "version")
                if not frame and data is not None:
                    self._reject_req(peer)
                continue
            if not replier.realm_matches(frame):
                self._refuse(peer, frame, "realm")
                continue
            answer(peer, frame, body, data)
        return limit

    def reply(
        self, peer: bytes, request: bytes, body: bytes, data: "bytes | memoryview | None" = None
    ) -> None:
        """Send an immediate reply to a request."""
        self.send(peer, self.replier.reply(request, body), data)

    def send(self, peer: bytes, frame: bytes, data: "bytes | memoryview | None" = None) -> None:
        """Send a reply frame. Do not modify `data` afterwards, because large buffers are not copied."""
        self._used(self.socket)
        try:
            self.socket.send(peer, _MORE)
            if data is None:
                self.socket.send(frame, zmq.NOBLOCK)
            else:
                self.socket.send(frame, _MORE)
                self.socket.send(data, zmq.NOBLOCK, copy=len(data) <= COPIED_MAX_BYTES)
        except zmq.Again:
            # The peer is not reading its replies, so its queue is full.
            self.counters["reply-dropped-full"] += 1
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self.counters["reply-dropped-gone"] += 1

    def _reject_req(self, peer: bytes) -> None:
        """Send an error text to a client that uses an unsupported REQ socket."""
        if self._to_req:
            # A REQ socket accepts only replies that start with an empty frame.
            self.send(peer, b"", self._to_req)

    def _skip_rest(self) -> None:
        while self.socket.getsockopt(zmq.RCVMORE):
            self.socket.recv(copy=False)
        self.counters["too-many-frames"] += 1
