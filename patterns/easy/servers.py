"""Servers that execute nothing of their users': each is its sockets, in a thread of their own.

What lives here: how one is run and ended, in asyncio programs too. What must not: any protocol.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol, Self

from patterns.easy.arguments import to_bind
from patterns.easy.keys import Key, keys_of
from patterns.easy.loops import ThreadLoop, Work


class Bound(Work, Protocol):
    endpoint: str
    """Where it listens: known once it is open."""


class Threaded(ABC):
    """What runs in threads of its own, for an asyncio program: once started, neither holds up the other."""

    _loop: ThreadLoop | None

    @abstractmethod
    def __enter__(self) -> Self: ...

    @abstractmethod
    def close(self) -> None: ...

    async def run_async(self) -> None:
        """Until it is cancelled, or closed."""
        async with self:
            assert self._loop is not None
            await self._loop.wait_async()

    async def __aenter__(self) -> Self:
        # Not in another thread, where a start that is cancelled would go on.
        return self.__enter__()

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.close)


class Server(Threaded):
    """endpoint: where it listens; with port * at any free one, which `endpoint` tells once it runs."""

    def __init__(self, endpoint: str, work: Callable[[str], Bound], key: Key = None) -> None:
        self._keys = keys_of(key)
        self.endpoint = to_bind(endpoint)
        self._make_work = work
        self._loop: ThreadLoop | None = None

    def run(self) -> None:
        """Until Ctrl-C, or `close` in another thread."""
        with self:
            assert self._loop is not None
            try:
                self._loop.wait()
            except KeyboardInterrupt:
                pass  # the usual way to end it

    def close(self) -> None:
        """Any number of times."""
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.close()

    def __enter__(self) -> Self:
        if self._loop is not None:
            raise RuntimeError("it runs already")
        work = self._make_work(self.endpoint)
        self._loop = ThreadLoop(work, type(self).__name__, keys=self._keys)
        self.endpoint = work.endpoint
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
