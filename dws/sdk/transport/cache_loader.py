"""Filling a cache section on a miss, with one load for all concurrent readers of a key."""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Self

from dws.errors import DwsError, Unavailable
from dws.primitives.cache import Cache, Key, Section, Value


class LoadingSection(Section[Key, Value]):
    """A cache section that loads missing values. Use it only on the event loop's thread."""

    def __init__(self, cache: Cache, *, is_content: bool = False) -> None:
        super().__init__(cache, is_content=is_content)
        self._waiting: dict[Key, list[asyncio.Future[Value]]] = {}

    def with_own_loads(self) -> Self:
        """Return a section with the same values, whose readers never wait for this section's loads."""
        other = copy(self)
        other._waiting = {}
        return other

    async def load(self, key: Key, produce: Callable[[], Awaitable[tuple[Value, int]]]) -> Value:
        """Return the key's value. On a miss, the first caller awaits `produce` for the value and its size."""
        if key in self._waiting:
            self._waiting[key].append(waiter := asyncio.get_running_loop().create_future())
            loaded: Value = await waiter
            return loaded
        if key in self and (cached := self.get(key)) is not None:
            return cached
        waiters = self._waiting[key] = []
        try:
            value, size_bytes = await produce()
        except BaseException as error:
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_exception(_shared(error))
            raise
        finally:
            del self._waiting[key]
        self.put(key, value, size_bytes)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(value)
        return value


def _shared(error: BaseException) -> DwsError:
    """Return the error for another reader of a failed load. Each gets a copy, with its own traceback."""
    return copy(error) if isinstance(error, DwsError) else Unavailable("the file could not be loaded")
