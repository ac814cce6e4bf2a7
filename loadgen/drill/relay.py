"""Joins TCP connections over emulated lines.

What lives here: the sockets, and the loop that moves their bytes. What must not: when bytes arrive (line.py),
and which nodes a line lies between (cluster.py, far.py).

Connections that have something to send take turns, a piece each. What a line does not take yet stays in the
sender's own buffers, which are kept small where the line is slow: so a sender feels the line, as with TCP.
Lost packets, TCP's slow start and its largest window are not emulated.

A client gets its connection at once, but its first byte is as late as if the handshake had passed the
line, too.
"""

import errno
import heapq
import selectors
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from loadgen.drill.line import FORWARD, OTHER, QUEUE_S, Line, Way

_CONNECTIONS_MAX: Final = 1024
_LONGEST_WAIT_S: Final = 0.5
#: How much of the queue has to leave before more is taken: not every piece is worth waking up for.
_REFILL_S: Final = QUEUE_S / 8
#: Of a path over the Internet. That of loopback is 64 KiB, and a sender's buffers go by it.
_SEGMENT_BYTES: Final = 1400
#: What a socket's buffer holds of a slow line; above the bound the system finds out by itself.
_BUFFER_S: Final = 0.1
_BUFFER_LEAST_BYTES: Final = 4096
_BUFFER_MOST_BYTES: Final = 200_000
#: Taken, or passed on, before anything else is looked at.
_PIECES_AT_ONCE: Final = 64

Address = tuple[str, int]
Enter = Callable[[], AbstractContextManager[None]]


class _End:
    """One socket. takes, gives: the flows that write to it and read from it."""

    def __init__(self, link: socket.socket) -> None:
        self.link = link
        self.events = 0
        self.takes: _Flow
        self.gives: _Flow


class _Flow:
    """Bytes of one connection, one way."""

    def __init__(self, source: _End, sink: _End, door: "_Door", way: Way, begins_at: float) -> None:
        self.source = source
        self.sink = sink
        self.door = door
        self.way = way
        self.begins_at = begins_at
        self.held: deque[tuple[float, memoryview]] = deque()  # (when it arrives, bytes; none: the end)
        self.held_bytes = 0
        self.is_full = False  # not read from until its sink has taken something
        self.is_due = False  # it is among those that are looked at when their time has come
        self.is_over = False  # the sink was told that no more comes
        self.is_broken = False
        source.gives = sink.takes = self

    def read(self, now: float) -> bool:
        """Whether there may be more. Raises BlockingIOError if there is nothing."""
        data = self.source.link.recv(self.way.piece_bytes)
        # What waits for its own handshake must not hold up other connections.
        arrives_at = max(self.way.carry(len(data), now), self.begins_at + self.way.delay_s)
        self.held.append((arrives_at, memoryview(data)))
        self.held_bytes += len(data)
        self.door.passed_bytes += len(data)
        self.is_full = self.held_bytes >= self.way.window_bytes
        return bool(data) and not self.is_full

    def write(self, now: float) -> bool:
        """All that has arrived; whether the sink took it all."""
        while self.held and self.held[0][0] <= now:
            if not self.held[0][1]:
                self.sink.link.shutdown(socket.SHUT_WR)
                self.held.clear()
                self.is_over = True
                return True
            pieces = []
            for arrives_at, data in self.held:
                if arrives_at > now or not data or len(pieces) == _PIECES_AT_ONCE:
                    break
                pieces.append(data)
            try:
                sent = self.sink.link.sendmsg(pieces)
            except BlockingIOError:
                return False
            self.held_bytes -= sent
            for data in pieces:
                if sent < len(data):
                    self.held[0] = (self.held[0][0], data[sent:])
                    return False
                sent -= len(data)
                self.held.popleft()
        return True


class _Door:
    """Where connections come in, and what they are joined with."""

    def __init__(self, listener: socket.socket, target: Address, line: Line, near: str, enter: Enter) -> None:
        self.listener = listener
        self.target = target
        self.line = line
        self.near = near
        self.enter = enter
        self.passed_bytes = 0


class Relay:
    """`run` moves bytes until `stop`. The others are for other threads, at any time."""

    def __init__(self) -> None:
        # Both ends are `close`'s, not the loop's, which may have ended when the bell is rung.
        self._bell, self._ear = socket.socketpair()
        self._bell.setblocking(False)
        self._ear.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._ear, selectors.EVENT_READ)
        self._new_doors: deque[_Door] = deque()
        self._doors: list[_Door] = []
        self._flows: list[_Flow] = []
        self._turns: dict[Way, deque[_Flow]] = {}
        self._due: list[tuple[float, int, _Flow]] = []
        self._count = 0
        self._resetting = False
        self._stopping = False

    # -- for other threads -------------------------------------------------------------------------

    def listen(
        self, address: Address, target: Address, line: Line, near: str = FORWARD, enter: Enter = nullcontext
    ) -> Address:
        """Join each connection to this address with one to `target`. Returns the address, with the port
        that a port 0 became. near: the way that the clients' bytes take.
        enter: where connections to the target are made, such as another network namespace. Raises OSError."""
        listener = socket.create_server(address, backlog=256)
        _prepare(listener, line.ways[near])  # what it accepts is like it
        self._new_doors.append(_Door(listener, target, line, near, enter))
        self.ring()
        host, port = listener.getsockname()[:2]
        return host, port

    @property
    def connections(self) -> int:
        return len(self._flows) // 2

    def passed_bytes(self) -> dict[int, int]:
        """By the port of the target, both ways."""
        return {door.target[1]: door.passed_bytes for door in self._doors}

    def reset(self) -> None:
        """End all connections that there are."""
        self._resetting = True
        self.ring()

    def ring(self) -> None:
        """A line has changed: look again."""
        try:
            self._bell.send(b"!")
        except BlockingIOError:
            pass  # it has been rung often enough

    def stop(self) -> None:
        self._stopping = True
        self.ring()

    def close(self) -> None:
        """After `run` has ended. Again: nothing."""
        self._bell.close()
        self._ear.close()
        self._selector.close()

    # -- the loop ----------------------------------------------------------------------------------

    def run(self) -> None:
        try:
            while not self._stopping:
                self._round()
        finally:
            self._end(self._flows)
            for door in (*self._doors, *self._new_doors):
                door.listener.close()

    def _round(self) -> None:
        now = time.monotonic()
        wake_at = min(now + _LONGEST_WAIT_S, self._take(now))
        wake_at = min(wake_at, self._deliver(now))
        for key, events in self._selector.select(max(0.0, wake_at - time.monotonic())):
            if isinstance(key.data, _End):
                self._note(key.data, events)
            elif isinstance(key.data, _Door):
                self._accept(key.data)
            else:
                self._ear.recv(4096)
                self._look_again()

    def _look_again(self) -> None:
        if self._resetting:
            self._resetting = False
            self._end(self._flows)
        while self._new_doors:
            door = self._new_doors.popleft()
            self._doors.append(door)
            self._selector.register(door.listener, selectors.EVENT_READ, door)
        for flow in self._flows:
            self._await_due(flow)

    def _note(self, end: _End, events: int) -> None:
        """A socket can be read from, or takes more: nothing to wait for until that has been tried."""
        self._wait_for(end, end.events & ~events)
        if events & selectors.EVENT_READ:
            self._queue(end.gives)
        if events & selectors.EVENT_WRITE:
            self._await_due(end.takes)

    def _queue(self, flow: _Flow) -> None:
        self._turns.setdefault(flow.way, deque()).append(flow)

    def _take(self, now: float) -> float:
        """Have the lines take what they can, from each connection in turn; when one takes more."""
        wake_at = now + _LONGEST_WAIT_S
        broken = []
        for way, turns in self._turns.items():
            left = _PIECES_AT_ONCE
            while turns and not way.cut:
                left -= 1
                if not left:
                    wake_at = now  # what has arrived is passed on in between
                    break
                if (room_at := way.room_at(now)) > now:
                    wake_at = min(wake_at, room_at + _REFILL_S)
                    break
                flow = turns.popleft()
                if flow.is_broken:
                    continue
                try:
                    if flow.read(now):
                        turns.append(flow)
                except BlockingIOError:
                    self._wait_for(flow.source, flow.source.events | selectors.EVENT_READ)
                except OSError:
                    broken.append(flow)
                self._await_due(flow)
        self._end(broken)
        return wake_at

    def _await_due(self, flow: _Flow) -> None:
        if flow.held and not (flow.is_due or flow.way.cut or flow.is_broken):
            if flow.sink.events & selectors.EVENT_WRITE:
                return
            flow.is_due = True
            self._count += 1
            heapq.heappush(self._due, (flow.held[0][0], self._count, flow))

    def _deliver(self, now: float) -> float:
        """Pass on what has arrived; when more does."""
        broken = []
        while self._due and self._due[0][0] <= now:
            flow = heapq.heappop(self._due)[2]
            flow.is_due = False
            if flow.is_broken or flow.way.cut:
                continue
            try:
                if not flow.write(now):
                    self._wait_for(flow.sink, flow.sink.events | selectors.EVENT_WRITE)
            except OSError:
                broken.append(flow)
                continue
            if flow.is_full and flow.held_bytes < flow.way.window_bytes:
                flow.is_full = False
                self._queue(flow)
            self._await_due(flow)
            if flow.is_over and flow.sink.gives.is_over:
                broken.append(flow)
        self._end(broken)
        return self._due[0][0] if self._due else now + _LONGEST_WAIT_S

    def _wait_for(self, end: _End, events: int) -> None:
        if events == end.events:
            return
        if not events:
            self._selector.unregister(end.link)
        elif end.events:
            self._selector.modify(end.link, events, end)
        else:
            self._selector.register(end.link, events, end)
        end.events = events

    def _accept(self, door: _Door) -> None:
        try:
            near, _ = door.listener.accept()
        except OSError:
            return  # it was gone before it was taken
        there, here = door.line.ways[door.near], door.line.ways[OTHER[door.near]]
        with door.enter():
            far = socket.socket()
        _prepare(far, here)
        near.setblocking(False)
        if self.connections >= _CONNECTIONS_MAX or far.connect_ex(door.target) not in (0, errno.EINPROGRESS):
            near.close()  # as if nobody listened here
            far.close()
            return
        # By then the client would know that it is connected; the target, half a round trip later.
        handshake_s = there.delay_s + here.delay_s if door.line.delays_handshakes else 0.0
        connected_at = time.monotonic() + handshake_s
        one, other = _End(near), _End(far)
        flows = [
            _Flow(one, other, door, there, connected_at),
            _Flow(other, one, door, here, connected_at + there.delay_s),
        ]
        self._flows += flows
        for flow in flows:
            self._wait_for(flow.source, selectors.EVENT_READ)

    def _end(self, flows: list[_Flow]) -> None:
        """Close the connections of these flows, both ways."""
        if not flows:
            return
        for flow in flows:
            for each in (flow, flow.sink.gives):
                each.is_broken = True
                self._wait_for(each.source, 0)
                each.source.link.close()
        self._flows = [flow for flow in self._flows if not flow.is_broken]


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
