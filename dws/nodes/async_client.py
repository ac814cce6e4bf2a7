"""The client for asyncio: every call of the blocking one, to be awaited.

What lives here: connecting and closing, and what is iterated over. What must not: what the calls do
(client_calls.py).
"""

import asyncio
import random
import warnings
import weakref
from collections.abc import AsyncIterator, Callable
from typing import Self

import zmq

from dws.client.download import Page
from dws.messages import Record
from dws.nodes.arguments import checked_key, checked_place
from dws.nodes.client_calls import ClientCalls
from dws.nodes.dispatcher import OnSilence
from dws.nodes.keys import ClientKey
from dws.nodes.leader_calls import LeaderCalls
from dws.nodes.loop_runner import LoopRunner
from dws.nodes.observed import Observer
from dws.nodes.transfers import PageReader


def connect_async(
    balancer: str = "tcp://127.0.0.1:5600",
    *,
    timeout_s: float = 10.0,
    context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
    seed: int | None = None,
    observer: Observer | None = None,
    on_silence: OnSilence = None,
    key: str | ClientKey | None = None,
    max_stale_s: float = 0.0,
    place: str = "",
) -> "AsyncClient":
    """As `dws.connect`, for all tasks of the running event loop. Connecting happens on first use."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError("no event loop is running: call dws.connect_async in a coroutine") from None
    own, rng = checked_key(key), random.Random(seed)
    calls = LeaderCalls(
        loop, balancer, own().secure if own else None, max_stale_s, checked_place(place), context=context,
        rng=rng, observer=observer,
    )  # fmt: skip
    runner = LoopRunner(calls, key=own, rng=rng, on_silence=on_silence)
    client = AsyncClient(runner, timeout_s=timeout_s)
    _close_if_dropped(client, f"client of {balancer}", lambda: not runner.closed, runner.close)
    return client


class AsyncClient(ClientCalls):
    """Calls end with their result or a dws.errors.DwsError. One that is cancelled takes no other along."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Calls that are under way raise DwsError."""
        self._runner.close()

    async def open(self, name: str) -> "AsyncOpenPage":
        """The chunks of a page of any size, in constant memory, digests checked."""
        return AsyncOpenPage(self, await self._open(name))

    async def list(self, prefix: str = "/") -> AsyncIterator[Record]:
        """Records of all pages whose name starts with `prefix`, in order."""
        listing = None
        while listing := await self._list_on(prefix, listing):
            for record in listing.records:
                yield record


class AsyncOpenPage:
    """A page as an async iterator of bytes. One that is left before its end is to be closed."""

    def __init__(self, client: AsyncClient, reader: PageReader) -> None:
        self._client = client  # which would be closed if it were dropped
        self._reader = reader
        _close_if_dropped(self, f"page {reader.page.name}", lambda: reader.is_under_way, reader.close)

    @property
    def page(self) -> Page:
        return self._reader.page

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if chunk := await self._reader.next():
            return bytes(chunk)
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        self._reader.close()


def _close_if_dropped(
    owner: object, what: str, is_open: Callable[[], bool], close: Callable[[], None]
) -> None:
    """With a ResourceWarning, as files and sockets are."""
    loop = asyncio.get_running_loop()

    def dropped() -> None:
        if not is_open():
            return
        if loop.is_running():
            # The garbage collector comes in any thread, and in the midst of anything.
            loop.call_soon_threadsafe(close)
        else:
            close()
        warnings.warn(f"unclosed {what}", ResourceWarning, stacklevel=3)

    weakref.finalize(owner, dropped).atexit = False
