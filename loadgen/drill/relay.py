"""A TCP relay that carries connections over an emulated line, which it can delay, slow down and cut.

Connections that have something to send take turns, a piece each. What the line does not take yet stays in the
sender's own buffers, which are kept small on a slow line, so the sender feels the line as it would with TCP.
Packet loss, TCP's slow start and its largest window are not emulated. A client gets its connection at once,
but its first byte is as late as if the handshake had passed the line too.

A cut is what a broken network is to TCP: connections stay open, and their bytes arrive when the cut is
healed. A close does not pass a cut either.
"""

import asyncio
import errno
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

FORWARD: Final = "forward"
BACK: Final = "back"
OTHER: Final = {FORWARD: BACK, BACK: FORWARD}

QUEUE_S: Final = 0.2
#: What is given to a line at a time: so much of its time, within these bounds.
_PIECE_S: Final = 0.01
_PIECE_LEAST_BYTES: Final = 1400
_PIECE_MOST_BYTES: Final = 1 << 16
#: What one connection may have on its way, or waiting for a receiver that does not read: what fits on the
#: line, and this time of it, or these bytes, more.
_WINDOW_S: Final = 0.1
_WINDOW_BYTES: Final = 1 << 16
#: The same where there is no rate.
_UNBOUNDED_BYTES: Final = 1 << 20
_UNBOUNDED_BYTES_S: Final = 200_000_000

_CONNECTIONS_MAX: Final = 1024
#: How much of the queue has to leave before more is taken: not every piece is worth waking up for.
_REFILL_S: Final = QUEUE_S / 8
#: Of a path over the Internet. That of loopback is 64 KiB, and a sender's buffers go by it.
_SEGMENT_BYTES: Final = 1400
#: What a socket's buffer holds of a slow line; above the bound the system finds out by itself.
_BUFFER_S: Final = 0.1
_BUFFER_LEAST_BYTES: Final = 4096
_BUFFER_MOST_BYTES: Final = 200_000
#: The relay's thread has to be on time when all cores are busy. Only root may raise its priority.
_NICE: Final = -10

Address = tuple[str, int]
Enter = Callable[[], AbstractContextManager[None]]


class Way:
    """One direction of a line, with a router's queue of `QUEUE_S` before it. Headers are not counted.

    delay_s: added to every byte. bytes_s: the rate of all connections together; 0: unbounded.
    passed_bytes: taken so far."""

    def __init__(self, bytes_s: float = 0.0, delay_s: float = 0.0) -> None:
        self.delay_s = delay_s
        self.bytes_s = bytes_s
        self.passed_bytes = 0
        self._free_at = 0.0  # when the last byte of the queue will have left it

    def room_at(self, now: float) -> float:
        """When the next piece is taken: now, or later."""
        return max(now, self._free_at - QUEUE_S) if self.bytes_s else now

    def carry(self, size: int, now: float) -> float:
        """Take these bytes; when they arrive."""
        self.passed_bytes += size
        if not self.bytes_s:
            return now + self.delay_s
        self._free_at = max(self._free_at, now) + size / self.bytes_s
        return self._free_at + self.delay_s

    @property
    def piece_bytes(self) -> int:
        if not self.bytes_s:
            return _PIECE_MOST_BYTES
        return max(_PIECE_LEAST_BYTES, min(_PIECE_MOST_BYTES, int(self.bytes_s * _PIECE_S)))

    @property
    def window_bytes(self) -> int:
        if not self.bytes_s:
            return int(_UNBOUNDED_BYTES + self.delay_s * _UNBOUNDED_BYTES_S)
        return int(_WINDOW_BYTES + self.bytes_s * (self.delay_s + QUEUE_S + _WINDOW_S))


class _SharedWay(Way):
    """A way with the state that makes its connections take turns, and wait while it is cut."""

    def __init__(self, bytes_s: float, delay_s: float) -> None:
        super().__init__(bytes_s, delay_s)
        self.turn = asyncio.Lock()
        self.is_open = asyncio.Event()
        self.is_open.set()


class _Flow:
    """The bytes of one connection in one direction. None of them leaves before `begins_at`."""

    def __init__(self, way: _SharedWay, begins_at: float, count: Callable[[int], None]) -> None:
        self._way, self._begins_at, self._count = way, begins_at, count
        #: Pieces with their arrival times, up to the way's window. An empty piece is the end of the stream.
        self._held: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        self._held_bytes = 0
        self._has_delivered = asyncio.Event()

    async def take_from(self, source: socket.socket) -> None:
        loop, way = asyncio.get_running_loop(), self._way
        while True:
            try:
                data = await loop.sock_recv(source, way.piece_bytes)
            except OSError:
                await way.is_open.wait()
                raise
            async with way.turn:
                wait_s = way.room_at(now := time.monotonic()) - now
                await asyncio.sleep(wait_s + _REFILL_S if wait_s else 0.0)
                await way.is_open.wait()
                # What waits for its own handshake must not hold up other connections.
                arrives_at = max(way.carry(len(data), time.monotonic()), self._begins_at + way.delay_s)
            self._count(len(data))
            self._held.put_nowait((arrives_at, data))
            self._held_bytes += len(data)
            if not data:
                return
            while self._held_bytes >= way.window_bytes:
                self._has_delivered.clear()
                await self._has_delivered.wait()

    async def deliver_to(self, sink: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            arrives_at, data = await self._held.get()
            if (early_s := arrives_at - time.monotonic()) > 0:
                await asyncio.sleep(early_s)
            await self._way.is_open.wait()
            if not data:
                sink.shutdown(socket.SHUT_WR)
                return
            await loop.sock_sendall(sink, data)
            self._held_bytes -= len(data)
            self._has_delivered.set()


class Relay(AbstractContextManager["Relay"]):
    """One line for any number of listeners, with a thread of its own. `bytes_s` is the rate of each way.

    Methods that take `ways` act on FORWARD and BACK if none is named. A rate of 0 means no limit.
    """

    def __init__(self, bytes_s: float = 0.0, round_trip_s: float = 0.0) -> None:
        self.delays_handshakes = True
        """False emulates a slow server instead of a long link: connecting then takes no extra time."""
        self.passed_bytes_by_port: Counter[int] = Counter()
        """The bytes of both ways, by the port of the target."""
        self._ways = {name: _SharedWay(bytes_s, round_trip_s / 2) for name in (FORWARD, BACK)}
        self._listeners: list[socket.socket] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._run, name="relay")
        self._thread.start()

    def listen(
        self, address: Address, target: Address, near: str = FORWARD, enter: Enter = nullcontext
    ) -> Address:
        """Join each connection to `address` with one to `target`. Return the bound address, or raise OSError.

        `near` is the way that the clients' bytes take. Connections to the target are made within `enter`,
        such as another network namespace.
        """
        listener = socket.create_server(address, backlog=256)
        self._listeners.append(listener)
        _prepare(listener, self._ways[near])  # accepted sockets inherit this
        self._loop.call_soon_threadsafe(
            self._loop.add_reader, listener, self._accept, listener, target, near, enter
        )
        host, port = listener.getsockname()
        return host, port

    def passed_bytes(self, *ways: str) -> int:
        return sum(way.passed_bytes for way in self._named(ways))

    def cut(self, *ways: str) -> None:
        """Return once the cut is in force, so that nothing which happens later can pass it."""

        async def close_ways() -> None:
            for way in self._named(ways):
                way.is_open.clear()

        asyncio.run_coroutine_threadsafe(close_ways(), self._loop).result()

    def heal(self, *ways: str) -> None:
        for way in self._named(ways):
            self._loop.call_soon_threadsafe(way.is_open.set)

    def delay(self, delay_s: float, *ways: str) -> None:
        for way in self._named(ways):
            way.delay_s = delay_s

    def slow(self, bytes_s: float, *ways: str) -> None:
        for way in self._named(ways):
            way.bytes_s = bytes_s

    def reset(self) -> None:
        """End all current connections, as a router does that has lost its state."""
        for connection in self._connections.copy():
            self._loop.call_soon_threadsafe(connection.cancel)

    def close(self) -> None:
        """End all connections and the thread. A second call does nothing."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _named(self, ways: tuple[str, ...]) -> list[_SharedWay]:
        return [self._ways[name] for name in ways or self._ways]

    def _run(self) -> None:
        with suppress(PermissionError):
            os.nice(_NICE)  # Linux applies this to the calling thread alone.
        # At its end, the runner cancels the connections and closes the loop.
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()
            for listener in self._listeners:
                self._loop.remove_reader(listener)
                listener.close()

    def _accept(self, listener: socket.socket, target: Address, near: str, enter: Enter) -> None:
        try:
            client, _ = listener.accept()
        except OSError:
            return  # it was gone before it was taken
        with enter():
            server = socket.socket()
        client.setblocking(False)
        connection = self._loop.create_task(self._join(client, server, target, near))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)
        # A task that is cancelled before its first step runs none of its own clean-up.
        connection.add_done_callback(lambda _: (client.close(), server.close()))

    async def _join(self, client: socket.socket, server: socket.socket, target: Address, near: str) -> None:
        def count(size_bytes: int) -> None:
            self.passed_bytes_by_port[target[1]] += size_bytes

        there, here = self._ways[near], self._ways[OTHER[near]]
        _prepare(server, here)
        is_full = len(self._connections) > _CONNECTIONS_MAX
        if is_full or server.connect_ex(target) not in (0, errno.EINPROGRESS):
            return  # as if nobody listened here
        # By then the client would know that it is connected; the target, half a round trip later.
        connected_at = time.monotonic() + (there.delay_s + here.delay_s if self.delays_handshakes else 0.0)
        out, back = _Flow(there, connected_at, count), _Flow(here, connected_at + there.delay_s, count)
        try:
            async with asyncio.TaskGroup() as tasks:
                for flow, source, sink in ((out, client, server), (back, server, client)):
                    tasks.create_task(flow.take_from(source))
                    tasks.create_task(flow.deliver_to(sink))
        except* OSError:
            pass  # One side has broken the connection. The other side learns that from the close.


def _prepare(link: socket.socket, way: Way) -> None:
    """A socket from which this way is to get its bytes, before it is connected. The sender's own buffers
    follow from what the receiver announces."""
    link.setblocking(False)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not way.bytes_s:
        return
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT_BYTES)
    buffer_bytes = int(way.bytes_s * _BUFFER_S)
    if buffer_bytes < _BUFFER_MOST_BYTES:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, max(_BUFFER_LEAST_BYTES, buffer_bytes))
