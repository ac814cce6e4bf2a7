"""A thread that passes a client's ZeroMQ messages to a gateway, and the replies back.

The client keeps its DEALER for each node. They all connect to the bridge's inproc ROUTER, each with its
node's endpoint as its routing id. Like a ZeroMQ connection, the bridge reconnects by itself and may lose
messages, so the client's timeouts, retries and failover work unchanged.
"""

import os
import selectors
import ssl
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Final

import zmq
from websockets.frames import DATA_OPCODES, CloseCode, Frame
from websockets.protocol import State

from dws.client.tunnel import (
    PIECE_MAX_BYTES,
    PING_EVERY_S,
    REPLY_MAX_BYTES,
    Envelope,
    EnvelopeReader,
    Identity,
)
from dws.errors import DwsError, GatewayUnreachable, NotAllowed, OverBound
from dws.primitives.printable import printable
from dws.runtime.background import in_background
from dws.sdk.tunnel.dialing import discard
from dws.sdk.tunnel.handshake import Opened, Opener
from patterns.zeromq.greenlets import park_if_forked
from patterns.zeromq.portable import make_wakeup
from patterns.zeromq.sockets import is_readable, make_socket

_BACKOFF_MIN_S: Final = 0.1
_BACKOFF_MAX_S: Final = 1.0
_HANDSHAKE_POLL_S: Final = 0.02

_SILENCE_MAX_S: Final = 5 * PING_EVERY_S
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
#: The reads after which requests get their turn.
_READS_PER_ROUND: Final = 64


class Connection:
    """A non-blocking WebSocket to a gateway. Its methods raise OSError or DwsError once it has ended."""

    def __init__(self, url: str, opened: Opened) -> None:
        self.socket = opened.socket
        self.socket.setblocking(False)
        self._url = url
        self._protocol = opened.protocol
        self._reader = EnvelopeReader(REPLY_MAX_BYTES)
        self._pieces: Iterator[bytes | memoryview] = iter(())
        self._unsent: deque[memoryview] = deque()
        self._heard_at = time.monotonic()

    def send(self, envelope: Envelope) -> None:
        """Queue an envelope. Call this only after `flush` has returned True."""
        self._pieces = envelope.pieces()

    def flush(self) -> bool:
        """Write as much as the socket accepts, and return True if nothing is left."""
        unsent = self._unsent
        while True:
            unsent.extend(map(memoryview, self._protocol.data_to_send()))
            while unsent:
                try:
                    sent_bytes = self.socket.send(unsent[0])
                except _WOULD_BLOCK:
                    return False
                if rest := unsent.popleft()[sent_bytes:]:
                    unsent.appendleft(rest)
            if (piece := next(self._pieces, None)) is None:
                return True
            self._protocol.send_binary(piece)

    def receive(self) -> Iterator[Envelope]:
        """Yield the envelopes that have arrived."""
        for _ in range(_READS_PER_ROUND):
            try:
                data = self.socket.recv(PIECE_MAX_BYTES)
            except _WOULD_BLOCK:
                if time.monotonic() - self._heard_at > _SILENCE_MAX_S:
                    raise TimeoutError(f"the gateway was silent for {_SILENCE_MAX_S:g} s") from None
                return
            self._heard_at = time.monotonic()
            self._protocol.receive_data(data)
            for frame in self._protocol.events_received():
                if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                    self._reader.feed(frame.data)
                    yield from iter(self._reader.take, None)
            if not data or self._protocol.state is not State.OPEN:
                raise self._close_error()

    def close(self) -> None:
        with self.socket, suppress(OSError):  # the gateway also notices a connection that just ends
            if self._protocol.state is State.OPEN and self.flush():
                self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
                self.flush()

    def _close_error(self) -> DwsError:
        if (close := self._protocol.close_rcvd) is None:
            return GatewayUnreachable(f"lost the connection to {self._url}")
        text = f"{self._url} closed the connection: {printable(close.reason) or close.code}"
        if close.code == CloseCode.POLICY_VIOLATION:
            return NotAllowed(text)
        return OverBound(text) if close.code == CloseCode.MESSAGE_TOO_BIG else GatewayUnreachable(text)


class Bridge:
    """A client's tunnel to the gateway at `url`. It connects whenever it has a request and no connection."""

    def __init__(self, url: str, token: str) -> None:
        self.identity: Identity | None = None
        """This is set before the first reply is delivered."""
        self.failure: tuple[float, DwsError] | None = None
        """When and why the latest connection or attempt has failed, until another one succeeds."""
        self.url, self.token = url, token
        self._opener = Opener(url, token)
        self._endpoint = f"inproc://dws-tunnel-{os.urandom(8).hex()}"
        self._thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._pid = os.getpid()

    def connect(self, dealer: "zmq.Socket[bytes]", endpoint: str) -> None:
        """Make a new DEALER send its requests to the node at `endpoint`, through the tunnel."""
        if self._thread is None:
            self._start(dealer.context)
        dealer.setsockopt(zmq.ROUTING_ID, endpoint.encode())
        dealer.connect(self._endpoint)

    def close(self) -> None:
        """Stop the thread and close its sockets. Call this once, before terminating the ZeroMQ context."""
        if self._thread is None or os.getpid() != self._pid:
            return
        self._closing.set()
        self._wakeup.set()
        # The garbage collector may close a dropped client in the bridge's own thread.
        if self._thread is not threading.current_thread():
            self._thread.join()
        self._router.close()
        self._wakeup.close()

    def _start(self, context: "zmq.Context[zmq.Socket[bytes]]") -> None:
        self._router = make_socket(context, zmq.ROUTER, frame_max_bytes=REPLY_MAX_BYTES)
        self._router.setsockopt(zmq.ROUTER_MANDATORY, 0)  # the client may have closed a DEALER
        self._router.setsockopt(zmq.ROUTER_HANDOVER, 1)  # or have replaced it
        self._router.bind(self._endpoint)
        self._wakeup = make_wakeup()
        self._thread = threading.Thread(target=self._run, name="dws-tunnel", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            with selectors.DefaultSelector() as self._selector:
                for descriptor in (self._router.fileno(), self._wakeup.descriptor):
                    self._selector.register(descriptor, selectors.EVENT_READ)
                self._keep_connected()
        except zmq.ZMQError:
            if not self._router.closed:
                raise

    def _keep_connected(self) -> None:
        backoff_s = 0.0
        while not self._closing.is_set():
            if not is_readable(self._router):
                self._wait()
                continue
            try:
                if opened := self._open():
                    self.identity, self.failure, backoff_s = opened.identity, None, 0.0
                    with closing(Connection(self.url, opened)) as connection:
                        self._serve(connection)
            except OSError as error:
                self._fail(GatewayUnreachable(f"lost the connection to {self.url}: {error}"))
            except DwsError as error:
                self._fail(error)
            backoff_s = min(_BACKOFF_MAX_S, max(_BACKOFF_MIN_S, 2 * backoff_s))
            self._closing.wait(backoff_s)
            park_if_forked(self._pid)

    def _fail(self, error: DwsError) -> None:
        # The client repeats the requests that it still needs. Others must not take effect much later.
        while is_readable(self._router):
            self._router.recv_multipart(copy=False)
        self.failure = time.monotonic(), error

    def _open(self) -> Opened | None:
        """Return a new WebSocket, or None if the bridge is closed first. Raises DwsError."""
        # A DNS lookup cannot be interrupted, so the handshake needs a thread that can be left behind.
        attempt = in_background(self._opener.open, "dws-dial")
        while not self._closing.is_set():
            with suppress(TimeoutError):
                attempt.exception(_HANDSHAKE_POLL_S)
            park_if_forked(self._pid)
            if attempt.done():
                return attempt.result()
        attempt.add_done_callback(discard)
        return None

    def _serve(self, connection: Connection) -> None:
        self._selector.register(connection.socket, selectors.EVENT_READ)
        try:
            while not self._closing.is_set():
                for endpoint, frame, data in connection.receive():
                    self._router.send_multipart([endpoint.encode(), frame, *([] if data is None else [data])])
                is_sent = self._send_requests(connection)
                events = selectors.EVENT_READ | (0 if is_sent else selectors.EVENT_WRITE)
                self._selector.modify(connection.socket, events)
                self._wait()
            # A closing client aborts its unfinished uploads.
            self._send_requests(connection)
        finally:
            self._selector.unregister(connection.socket)

    def _send_requests(self, connection: Connection) -> bool:
        """Send the waiting requests. Return False if the socket is full."""
        while True:
            is_sent = connection.flush()
            # This check also resets the ROUTER's descriptor, so it must run even if the socket is full.
            if not (is_readable(self._router) and is_sent):
                return is_sent
            endpoint, frame, *data = self._router.recv_multipart(copy=False)
            connection.send(Envelope(endpoint.bytes.decode(), frame.bytes, data[0].buffer if data else None))

    def _wait(self) -> None:
        self._selector.select(PING_EVERY_S)
        park_if_forked(self._pid)
