"""Running a coroutine without an asyncio task.

A request that is served from the cache never waits, so it needs no task, no future and no trip through the
event loop. A request that does wait is resumed by a callback of the future that it waits for.
"""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from functools import partial


def run_eagerly(coroutine: Coroutine[object, None, None]) -> None:
    """Run a coroutine at once, up to its first wait, and resume it whenever its future is done.

    The coroutine must handle its own errors. It has no current task, so it may await futures, tasks, events
    and locks, but cannot use `asyncio.timeout` or `asyncio.sleep(0)`.
    """
    steps = coroutine.__await__()
    if (awaited := next(steps, None)) is not None:
        _resume_after(awaited, steps)


def _resume_after(future: "asyncio.Future[object]", steps: "Iterator[asyncio.Future[object]]") -> None:
    # A task resets this flag in the same way, so that others can await the future too.
    future._asyncio_future_blocking = False
    future.add_done_callback(partial(_resume, steps))


def _resume(steps: "Iterator[asyncio.Future[object]]", _: object) -> None:
    # At shutdown, the event loop cancels the tasks that such coroutines wait for.
    with suppress(asyncio.CancelledError):
        if (awaited := next(steps, None)) is not None:
            _resume_after(awaited, steps)
