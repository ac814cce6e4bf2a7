"""The lifecycle of servers, workers and publishers, in a background thread or in the caller's asyncio loop.

Each of them drains before it ends: it takes no new work, and gets `grace_s` to finish and deliver the rest.
`close`, `stop`, the end of a `with` block, SIGTERM, Ctrl-C and garbage collection all begin that same drain.
"""

import asyncio
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from typing import ClassVar, Final, Generic, Protocol, Self, TypeVar

from patterns.easy.arguments import seconds, to_bind
from patterns.easy.drain import GRACE_S
from patterns.easy.keys import Key, keys_of
from patterns.easy.loops import AsyncioLoop, BaseLoop, ThreadLoop, Work
from patterns.easy.signals import stopping_on_signal
from patterns.easy.termination import TERMINATION

#: The event loop whose calls or jobs the current thread or asyncio task runs.
served_loop: Final[ContextVar[object]] = ContextVar("served_loop", default=None)

_Loop = TypeVar("_Loop", bound=BaseLoop)


class Bound(Work, Protocol):
    endpoint: str
    """The listening address. Once the socket is bound, it has the real port in place of `*`."""


class _Lifecycle(ABC, Generic[_Loop]):
    #: The signals that `run` handles itself. Otherwise, SIGTERM ends the process after the drain.
    _RUN_SIGNALS: ClassVar[tuple[signal.Signals, ...]] = (signal.SIGINT,)
    _RUNS_HANDLERS: ClassVar[bool] = False

    def __init__(self, key: Key = None, grace_s: float = GRACE_S) -> None:
        self._keys = keys_of(key)
        self._grace_s = seconds("grace_s", grace_s)
        self._loop: _Loop | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """Begin the drain and return at once. Any thread, a handler or a signal handler may call this."""
        self._is_stopped = True
        if (loop := self._loop) is not None:
            loop.begin_closing(self._grace_s)

    async def __aenter__(self) -> Self:
        # Start in this thread: in another thread, a cancelled start would continue.
        self._start(self._open)
        return self

    @abstractmethod
    async def __aexit__(self, *_error: object) -> None: ...

    @abstractmethod
    def _open(self) -> _Loop:
        """Create the event loop. It must not refer to this object, which could then never be collected."""

    def _start(self, open_loop: Callable[[], _Loop]) -> _Loop:
        if self._loop is not None and self._loop.is_running:
            raise RuntimeError(f"this {type(self).__name__} is already running")
        loop = self._loop = open_loop()
        loop.close_with(self, self._grace_s)
        TERMINATION.watch(loop, self._grace_s, runs_handlers=self._RUNS_HANDLERS)
        if self._is_stopped:
            self.stop()
        return loop

    async def run_async(self) -> None:
        """Serve until Ctrl-C, SIGTERM, `stop` or `close`, and then drain. A signal then ends the program.

        Cancelling this task skips the drain.
        """
        with stopping_on_signal(self.stop, then_exit=True, signals=self._RUN_SIGNALS):
            async with self:
                loop = self._loop
                assert loop is not None
                try:
                    await loop.wait_async()
                finally:
                    loop.begin_closing(0)

    @contextmanager
    def _closing(self, grace_s: float | None) -> Iterator[_Loop | None]:
        """Begin the drain, and yield the event loop if the caller must wait for its end."""
        if grace_s is None:
            grace_s = self._grace_s
        elif grace_s != 0:
            seconds("grace_s", grace_s)
        loop, self._is_stopped = self._loop, False
        if loop is not None:
            loop.begin_closing(grace_s)
        try:
            # A handler cannot wait for the drain, because the drain waits for the handler.
            yield None if served_loop.get() is loop else loop
        finally:
            TERMINATION.settle()


class Threaded(_Lifecycle[ThreadLoop]):
    """The base class of the objects whose sockets have their own thread."""

    def run(self) -> None:
        """Serve until Ctrl-C, SIGTERM, `stop` or `close`, and then drain. A second signal ends the drain."""
        with stopping_on_signal(self.stop, signals=self._RUN_SIGNALS):
            loop, serve = self._start_serving()
            try:
                serve()
                loop.wait()
            except KeyboardInterrupt:
                pass  # a normal way to stop
            finally:
                loop.begin_closing(0)
                self.close()

    def close(self, grace_s: float | None = None) -> None:
        """Drain and disconnect. Idempotent. `grace_s` overrides the constructor's, and 0 skips the drain."""
        with self._closing(grace_s) as loop:
            if loop is not None:
                loop.close(inf)

    def __enter__(self) -> Self:
        self._start(self._open)
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    async def __aexit__(self, *_error: object) -> None:
        try:
            await asyncio.to_thread(self.close)
        except asyncio.CancelledError:
            if self._loop is not None:
                self._loop.begin_closing(0)
            raise
        TERMINATION.settle()

    def _start_serving(self) -> tuple[ThreadLoop, Callable[[], None]]:
        """Start for `run`. Return the event loop, and the work for the calling thread."""
        return self._start(self._open), lambda: None


class InAsyncio(_Lifecycle[AsyncioLoop]):
    """The base class of the objects whose sockets are in the caller's asyncio loop."""

    async def run(self) -> None:
        """Serve until the end of the drain. This is the same as `run_async`."""
        await self.run_async()

    async def close(self, grace_s: float | None = None) -> None:
        """Drain and disconnect. Idempotent. `grace_s` overrides the constructor's, and 0 skips the drain."""
        with self._closing(grace_s) as loop:
            if loop is not None:
                await loop.close_async(inf)

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class Server(Threaded):
    """A server that listens at `endpoint`. With port `*`, it binds a free port and updates `endpoint`."""

    def __init__(
        self, endpoint: str, work: Callable[[str], Bound], key: Key = None, grace_s: float = GRACE_S,
        accept_strangers: bool = False,
    ) -> None:  # fmt: skip
        super().__init__(key, grace_s)
        self.endpoint = to_bind(endpoint, key, accept_strangers)
        self._make_work = work

    def _open(self) -> ThreadLoop:
        work = self._make_work(self.endpoint)
        loop = ThreadLoop(work, type(self).__name__, keys=self._keys)
        self.endpoint = work.endpoint
        return loop
