"""Where the sockets of an object are worked: in a thread of their own, or in the caller's asyncio loop.

What lives here: both loops, which look alike to what they work. What must not: any protocol.

One thread owns the sockets: all methods of `Work` are called in it, and others have it do things by `do`. A
`Work` that raises ends its loop: whatever waits for it fails, and `close` raises what it raised.
WrongServer is raised by each later use instead, and not by `close`.
"""

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final, Protocol

import zmq

from patterns.easy.keys import Keys
from patterns.easy.kinds import WrongServer
from patterns.zeromq.reactor import Handler, Reactor
from patterns.zeromq.sockets import is_readable

#: Messages that one socket is given in a round.
QUANTUM: Final = 100

Socket = zmq.Socket[bytes]


class Loop(Protocol):
    context: "zmq.Context[Socket]"
    keys: Keys | None
    """Of all its connections: a context has one handler that admits peers."""

    def add(self, socket: Socket, handler: Handler) -> None:
        """Call handler(at most so many messages) whenever the socket is readable."""

    def remove(self, socket: Socket) -> None:
        """Before it is closed."""

    def do(self, action: Callable[[], object]) -> None:
        """Have the loop call this; RuntimeError if it has ended, or the WrongServer that ended it."""


class Work(Protocol):
    """Sockets, and the machines that know what to do with them."""

    def open(self, loop: Loop) -> None:
        """Make the sockets. What it raises is raised by the loop's maker."""

    def tick(self, now: float) -> None:
        """After each round."""

    def wake_at(self) -> float | None:
        """When `tick` is wanted if nothing comes."""

    def end(self) -> None:
        """The loop ends: fail whatever waits. Sockets close by themselves."""


def _closed(failure: BaseException | None) -> Exception:
    # A new one each time: the traceback of one that is raised again grows.
    return WrongServer(*failure.args) if isinstance(failure, WrongServer) else RuntimeError("it is closed")


class ThreadLoop:
    """A daemon thread: a program that ends does not wait for it. on_end: called in it when it ends."""

    def __init__(
        self, work: Work, name: str, on_end: Callable[[], object] = lambda: None, *, keys: Keys | None = None
    ) -> None:
        self.keys = keys
        self.context: zmq.Context[Socket] = zmq.Context()
        self._work = work
        self._on_end = on_end
        self._reactor = Reactor(work.wake_at, work.tick)
        self._actions: deque[Callable[[], object]] = deque()
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._ended = False
        self._released: Future[None] = Future()
        # So that a task which is cancelled while it waits does not cancel this, too.
        self._released.set_running_or_notify_cancel()
        self._failure: BaseException | None = None
        self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._reactor.add(self._bell, self._act, 1)
        try:
            work.open(self)
        except BaseException:
            self._release()
            raise
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def add(self, socket: Socket, handler: Handler) -> None:
        self._reactor.add(socket, handler, QUANTUM)

    def remove(self, socket: Socket) -> None:
        self._reactor.remove(socket)

    def do(self, action: Callable[[], object]) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError("wanted in the process that made it: its thread was not forked with you")
        with self._lock:
            if self._ended:
                raise _closed(self._failure)
            self._actions.append(action)
            os.eventfd_write(self._bell, 1)

    def wait(self) -> None:
        """Until the loop has ended; raises what ended it."""
        self._thread.join()
        if isinstance(self._failure, WrongServer):
            raise _closed(self._failure)
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    async def wait_async(self) -> None:
        """The same for a task."""
        await asyncio.wrap_future(self._released)
        self.wait()

    def close(self) -> None:
        """Any number of times, from any thread but the loop's."""
        try:
            self.do(self._reactor.stop)
        except (RuntimeError, WrongServer):
            pass  # it has ended by itself
        with suppress(WrongServer):  # it was logged, and raised to all that waited
            self.wait()

    def _act(self, _limit: int) -> int:
        os.eventfd_read(self._bell)
        while self._actions:
            self._actions.popleft()()
        return 0

    def _run(self) -> None:
        try:
            self._reactor.run()
        except BaseException as failure:  # raised by `wait`
            self._failure = failure
        with self._lock:
            self._ended = True
        try:
            # What came with the last bell, or after it: `end` must know of it.
            while self._actions:
                self._actions.popleft()()
        finally:
            self._work.end()
            self._release()
            self._on_end()
            self._released.set_result(None)

    def _release(self) -> None:
        self._reactor.close()
        os.close(self._bell)
        self.context.destroy(linger=0)


class AsyncioLoop:
    """The asyncio loop that runs when it is made; everything else must be called within it, too.

    on_end: called when it ends.
    """

    def __init__(
        self, work: Work, on_end: Callable[[], object] = lambda: None, *, keys: Keys | None = None
    ) -> None:
        self.keys = keys
        self.context: zmq.Context[Socket] = zmq.Context()
        self.ended: asyncio.Future[None]
        """Done when it has ended, with what ended it."""
        self._work = work
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self.ended = self._loop.create_future()
        self._handlers: dict[Socket, tuple[int, Handler]] = {}
        self._failure: Exception | None = None
        self._has_ended = False
        self._soon: asyncio.Handle | None = None
        self._later: asyncio.TimerHandle | None = None
        try:
            work.open(self)
        except BaseException:
            self._release()
            raise
        self._wake()

    def add(self, socket: Socket, handler: Handler) -> None:
        descriptor = int(socket.getsockopt(zmq.FD))
        self._handlers[socket] = descriptor, handler
        self._loop.add_reader(descriptor, self._wake)

    def remove(self, socket: Socket) -> None:
        self._loop.remove_reader(self._handlers.pop(socket)[0])

    def do(self, action: Callable[[], object]) -> None:
        if self._has_ended:
            raise _closed(self._failure)
        action()
        self._wake()

    def close(self) -> None:
        """Any number of times."""
        self._end(None)

    def _wake(self) -> None:
        if self._soon is None and not self._has_ended:
            self._soon = self._loop.call_soon(self._round)

    def _round(self) -> None:
        self._soon = None
        if self._later is not None:
            self._later.cancel()
            self._later = None
        try:
            for socket, (_, handler) in list(self._handlers.items()):
                if socket in self._handlers and is_readable(socket):
                    handler(QUANTUM)
            self._work.tick(time.monotonic())
            wake_at = self._work.wake_at()
        except Exception as failure:  # raised to the caller that waits for the end
            self._end(failure)
            return
        # A descriptor tells of news once, and a send or receive takes it along: so ask at the very end.
        if any(map(is_readable, self._handlers)):
            self._wake()
        elif wake_at is not None:
            self._later = self._loop.call_later(max(0.0, wake_at - time.monotonic()), self._wake)

    def _end(self, failure: Exception | None) -> None:
        if self._has_ended:
            return
        self._has_ended, self._failure = True, failure
        # A task that is cancelled while it awaits `ended` cancels it, and the sockets must still be closed.
        if self.ended.cancelled():
            self.ended = self._loop.create_future()
        if failure is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(failure)
        if isinstance(failure, WrongServer):
            self.ended.exception()  # it was logged: asyncio need not, if nobody awaits the end
        self._work.end()
        self._release()
        self._on_end()

    def _release(self) -> None:
        for handle in (self._soon, self._later):
            if handle is not None:
                handle.cancel()
        for socket in list(self._handlers):
            self.remove(socket)
            socket.close(0)
        self.context.destroy(linger=0)
