"""Background load for tests in which something changes while requests are in progress."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event


@contextmanager
def repeating(actions: Sequence[Callable[[], object]], pause_s: float) -> Iterator[None]:
    """Repeat each action in its own thread, at least once, until the block ends. Then raise any failure."""
    ended = Event()

    def repeat(action: Callable[[], object]) -> None:
        action()
        while not ended.wait(pause_s):
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        futures = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            ended.set()
            for future in futures:
                future.result()
