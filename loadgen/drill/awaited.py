"""An asyncio client for a drill's threads: each call is a task on one loop, and its thread waits for it.

So one workload, and one way to record it, serves both kinds of client.
"""

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import closing, contextmanager
from typing import Any, TypeVar

import dws
from loadgen.connecting import connect_async

Result = TypeVar("Result")


class AwaitedClient:
    """The calls of dws.Client that a history records. loop: runs in another thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoint: str, **options: Any) -> None:
        async def connect() -> dws.AsyncClient:
            return connect_async(endpoint, **options)

        self._loop = loop
        self._client = self._await(connect())

    def get_many(self, names: list[str]) -> dict[str, bytes]:
        return self._await(self._client.get_many(names))

    def put(self, pages: dict[str, bytes], **options: Any) -> None:
        self._await(self._client.put(pages, **options))

    def remove(self, names: list[str], **options: Any) -> None:
        self._await(self._client.remove(names, **options))

    def close(self) -> None:
        self._await(self._client.close())

    def _await(self, call: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()


@contextmanager
def connect_awaited(endpoint: str, **options: Any) -> Iterator[AwaitedClient]:
    """With a loop of its own. To be left when no call is under way."""
    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, name="drill-loop")
        thread.start()
        try:
            with closing(AwaitedClient(loop, endpoint, **options)) as client:
                yield client
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
