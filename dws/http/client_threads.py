"""Threads that block, for a loop that must not: each with a client of the cluster.

What lives here: how many work at once, their queue, and their clients. What must not: HTTP, and what is
done there (uploads.py).
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import zmq
from msgspec import Struct

from dws.errors import TryAgain
from dws.messages import Record
from dws.nodes.client import Client
from dws.nodes.runner import Key

#: Runs a function in a thread.
Run = Callable[..., "asyncio.Future[Any]"]


class ThreadBounds(Struct, frozen=True, kw_only=True):
    threads: int = 16
    """Puts and removals at once, each in a thread of its own."""

    waiting: int = 64
    """Requests that wait for a thread; one more is told to come again."""

    wait_s: float = 5.0
    """The longest such wait."""

    ask_s: float = 10.0
    """The longest wait for the balancer's answer to a question."""


class ClientThreads:
    """balancer: where the cluster's balancer is for clients. name: of this process, for texts. key: as a node
    connects, if there are keys. place: where this process is.

    Made and used in the event loop's thread, but for `client` and `stat`.
    """

    def __init__(
        self, balancer: str, name: str, bounds: ThreadBounds, key: Key = None, place: str = ""
    ) -> None:
        self._balancer = balancer
        self._name = name
        self._bounds = bounds
        self._key = key
        self._place = place
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._pool = ThreadPoolExecutor(bounds.threads, thread_name_prefix="upload")
        self._slots = asyncio.Semaphore(bounds.threads)
        self._waiting = 0
        self._clients: list[Client] = []
        self._mine = threading.local()
        self._is_ending = False

    def end(self) -> None:
        """Nobody gets a thread any more."""
        self._is_ending = True

    def check(self) -> None:
        """Raises TryAgain if it is ending."""
        if self._is_ending:
            raise TryAgain(f"{self._name} is shutting down")

    def close(self) -> None:
        """Join the threads: what they do is waited for."""
        self._pool.shutdown(wait=True, cancel_futures=True)
        # Their threads have ended: no socket is in two hands.
        for client in self._clients:
            client.close()
        self._clients.clear()
        self._context.term()

    def busy(self) -> TryAgain:
        return TryAgain(f"{self._name} has as many uploads under way as it takes: try again")

    @asynccontextmanager
    async def one(self) -> AsyncIterator[Run]:
        """While it is entered a thread is ours: it gives what runs a function there. Raises TryAgain if
        none is free in time."""
        if self._slots.locked() and self._waiting >= self._bounds.waiting:
            raise self.busy()
        self._waiting += 1
        try:
            async with asyncio.timeout(self._bounds.wait_s):
                await self._slots.acquire()
        except TimeoutError:
            raise self.busy() from None
        finally:
            self._waiting -= 1
        loop = asyncio.get_running_loop()

        def run(function: Callable[..., Any], *arguments: Any) -> "asyncio.Future[Any]":
            return loop.run_in_executor(self._pool, function, *arguments)

        try:
            self.check()
            yield run
        finally:
            self._slots.release()

    # -- in a thread -------------------------------------------------------------------------

    def client(self) -> Client:
        """This thread's."""
        client: Client | None = getattr(self._mine, "client", None)
        if client is None:
            client = self._mine.client = Client(
                self._balancer, timeout_s=self._bounds.ask_s, context=self._context, key=self._key,
                place=self._place,
            )  # fmt: skip
            self._clients.append(client)
        return client

    def stat(self, names: list[str]) -> list[Record | None]:
        """The visible version of each page."""
        stats = self.client().stat(names)
        return [stat.record if stat is not None else None for stat in stats]
