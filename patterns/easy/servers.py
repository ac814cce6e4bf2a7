"""Base classes for servers that run their sockets in a background thread and execute no user code."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol, Self

from patterns.easy.arguments import to_bind
from patterns.easy.keys import Key, keys_of
from patterns.easy.loops import ThreadLoop, Work


class Bound(Work, Protocol):
    endpoint: str
    """The listening address. Once the socket is bound, it has the real port in place of `*`."""


class Threaded(ABC):
    """A base class that lets asyncio programs run a threaded server without blocking their event loop."""

    _loop: ThreadLoop | None

    @abstractmethod
    def __enter__(self) -> Self: ...

    @abstractmethod
    def close(self) -> None: ...

    async def run_async(self) -> None:
        """Serve until this task is cancelled or the server is closed."""
        async with self:
            assert self._loop is not None
            await self._loop.wait_async()

    async def __aenter__(self) -> Self:
        # Start in this thread: in another thread, a cancelled start would continue.
        return self.__enter__()

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.close)


class Server(Threaded):
    """A server that listens at `endpoint`. With port `*`, it binds a free port and updates `endpoint`."""

    def __init__(self, endpoint: str, work: Callable[[str], Bound], key: Key = None) -> None:
        self._keys = keys_of(key)
        self.endpoint = to_bind(endpoint)
        self._make_work = work
        self._loop: ThreadLoop | None = None

    def run(self) -> None:
        """Serve until Ctrl-C, or until another thread calls `close`."""
        with self:
            assert self._loop is not None
            try:
                self._loop.wait()
            except KeyboardInterrupt:
                pass  # the normal way to stop

    def close(self) -> None:
        """Stop the server. Safe to call more than once."""
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.close()

    def __enter__(self) -> Self:
        if self._loop is not None:
            raise RuntimeError(f"this {type(self).__name__} is already running")
        work = self._make_work(self.endpoint)
        self._loop = ThreadLoop(work, type(self).__name__, keys=self._keys)
        self.endpoint = work.endpoint
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
