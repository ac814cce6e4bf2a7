"""Event loops that run a client's or server's sockets, in a dedicated thread or in the caller's asyncio loop.

One thread owns the sockets and calls the protocol logic (a `Work`). Other threads submit actions with `do`.
If that logic raises, the loop ends, all waiting calls fail, and `close` re-raises the exception. WrongServer
(wrong server type or key) is a special case: every later call raises it, but `close` does not.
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
from patterns.zeromq.loop_readers import readers_of
from patterns.zeromq.portable import SIGNAL_CHECK_S, make_wakeup
from patterns.zeromq.reactor import Handler, Reactor
from patterns.zeromq.sockets import is_readable

#: The maximum number of messages read from one socket per loop iteration.
QUANTUM: Final = 100

Socket = zmq.Socket[bytes]


class Loop(Protocol):
    context: "zmq.Context[Socket]"
    keys: Keys | None
    """The CURVE keys, if any. All connections share them: a ZeroMQ context has one authentication handler."""

    def add(self, socket: Socket, handler: Handler) -> None:
        """Call `handler(max_messages)` whenever the socket is readable."""

    def remove(self, socket: Socket) -> None:
        """Stop watching a socket. Call this before closing the socket."""

    def do(self, action: Callable[[], object]) -> None:
        """Run `action` in the event loop. If the loop has ended, raise RuntimeError, or WrongServer if it
        ended because the endpoint had the wrong server type or encryption key."""

    def wake(self) -> None:
        """Make the loop run its timers soon. Safe to call from any thread, and from a signal handler."""

    def stop(self) -> None:
        """End the loop after the current iteration. Call this from within the loop."""


class Work(Protocol):
    """The interface through which an event loop runs a client's or server's sockets and timers."""

    def open(self, loop: Loop) -> None:
        """Create a client's or server's sockets as its event loop starts. Errors reach the loop's creator."""

    def tick(self, now: float) -> None:
        """Run timers and deferred work. Called after each loop iteration."""

    def wake_at(self) -> float | None:
        """Return when the event loop must run the timers (`tick`) even if no message arrives, or None."""

    def end(self) -> None:
        """Fail all pending calls, because the event loop is ending. The loop closes the sockets itself."""


def _closed(failure: BaseException | None) -> Exception:
    # Create a new exception each time, because re-raising the same one grows its traceback.
    if isinstance(failure, WrongServer):
        return WrongServer(*failure.args)
    return RuntimeError("this object is closed")


class ThreadLoop:
    """An event loop for sockets, in a daemon thread so that it never delays exit.

    The callback `on_end` runs after the loop has ended.
    """

    def __init__(
        self, work: Work, name: str, on_end: Callable[[], object] = lambda: None, *, keys: Keys | None = None
    ) -> None:
        self.keys = keys
        self.context: zmq.Context[Socket] = zmq.Context()
        self._work = work
        self._on_end = on_end
        self._reactor = Reactor(work.wake_at, work.tick)
        self._actions: deque[Callable[[], object]] = deque()
        # Reentrant, because a signal handler may call `wake` while its thread holds the lock.
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self._ended = False
        self._released: Future[None] = Future()
        # Mark the future as running, so that cancelling a waiting task does not cancel it.
        self._released.set_running_or_notify_cancel()
        self._failure: BaseException | None = None
        self._wakeup = make_wakeup()
        self._reactor.add(self._wakeup.descriptor, self._run_actions, 1)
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
            raise RuntimeError("cannot use this object after a fork: create a new one in the child process")
        with self._lock:
            if self._ended:
                raise _closed(self._failure)
            self._actions.append(action)
            self._wakeup.set()

    def wake(self) -> None:
        with suppress(RuntimeError, WrongServer):  # the loop has already ended
            self.do(lambda: None)

    def stop(self) -> None:
        self._reactor.stop()

    def wait(self) -> None:
        """Block until the loop has ended, and raise the exception that ended it, if any."""
        while self._thread.is_alive():
            self._thread.join(SIGNAL_CHECK_S)
        if isinstance(self._failure, WrongServer):
            raise _closed(self._failure)
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    async def wait_async(self) -> None:
        """Wait in asyncio until the loop has ended, and raise the exception that ended it, if any."""
        await asyncio.wrap_future(self._released)
        self.wait()

    def close(self) -> None:
        """Stop the loop and wait for it. May be called repeatedly, from any thread except the loop's."""
        if os.getpid() != self._pid:
            return  # the loop belongs to the parent process
        try:
            self.do(self.stop)
        except (RuntimeError, WrongServer):
            pass  # the loop has already ended
        with suppress(WrongServer):  # already logged, and raised to all waiting callers
            self.wait()

    def _run_actions(self, _limit: int) -> int:
        self._wakeup.clear()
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
            # Run the actions that were queued during shutdown, so that `end` can fail their futures.
            while self._actions:
                self._actions.popleft()()
        finally:
            self._work.end()
            self._release()
            self._on_end()
            self._released.set_result(None)

    def _release(self) -> None:
        self._reactor.close()
        self._wakeup.close()
        self.context.destroy(linger=0)


class AsyncioLoop:
    """An event loop for ZeroMQ sockets that runs in, and may only be used from, the current asyncio loop."""

    def __init__(
        self, work: Work, on_end: Callable[[], object] = lambda: None, *, keys: Keys | None = None
    ) -> None:
        self.keys = keys
        self.context: zmq.Context[Socket] = zmq.Context()
        self.ended: asyncio.Future[None]
        """Resolves when the loop has ended, or fails with the exception that ended it."""
        self._work = work
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._readers = readers_of(self._loop)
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
        self._readers.add_reader(descriptor, self._wake)

    def remove(self, socket: Socket) -> None:
        self._readers.remove_reader(self._handlers.pop(socket)[0])

    def do(self, action: Callable[[], object]) -> None:
        if self._has_ended:
            raise _closed(self._failure)
        action()
        self._wake()

    def wake(self) -> None:
        if not self._has_ended:
            self._loop.call_soon_threadsafe(self._wake)

    def stop(self) -> None:
        self._loop.call_soon(self.close)

    def close(self) -> None:
        """Stop the loop. Safe to call more than once."""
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
        # ZeroMQ descriptors are edge-triggered, and any send or receive can consume the edge: check last.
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
            self.ended.exception()  # already logged, so suppress asyncio's warning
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
