"""Requests to a store in background threads, which hide the store's latency."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final, TypeVar

THREADS: Final = 8

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


@contextmanager
def request_pool() -> Iterator[Executor]:
    pool = ThreadPoolExecutor(THREADS, "backup")
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def run_ahead(
    pool: Executor, call: Callable[[_Item], _Result], items: Iterable[_Item], ahead: int = THREADS
) -> Iterator[tuple[_Item, Future[_Result]]]:
    """Run `call` for each item in the pool, and yield (item, future) pairs in order.

    At most `ahead` further calls are submitted while the caller handles one pair.
    """
    started: deque[tuple[_Item, Future[_Result]]] = deque()
    for item in items:
        started.append((item, pool.submit(call, item)))
        if len(started) > ahead:
            yield started.popleft()
    yield from started


class Uploads:
    """A bounded number of running uploads. A failure is raised by a later call."""

    def __init__(self, pool: Executor, running_max: int) -> None:
        self._pool = pool
        self._running_max = running_max
        self._running: deque[Future[None]] = deque()

    def start(self, upload: Callable[[], None]) -> None:
        while self._running and (len(self._running) >= self._running_max or self._running[0].done()):
            self._running.popleft().result()
        self._running.append(self._pool.submit(upload))

    def wait(self) -> None:
        while self._running:
            self._running.popleft().result()
