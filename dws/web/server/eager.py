"""Running a coroutine without an asyncio task.

A request that is served from the cache never waits, so it needs no task, no future and no trip through the
event loop. A request that does wait is resumed by a callback of the future that it waits for.
"""

import asyncio
from collections.abc import Coroutine, Generator
from typing import TypeAlias

_Steps: TypeAlias = "Generator[asyncio.Future[object], None, object]"


class EagerRun:
    """A coroutine that had to wait."""

    __slots__ = ("_steps", "is_running")

    def __init__(self, steps: _Steps, awaited: "asyncio.Future[object]") -> None:
        self.is_running = True
        self._steps = steps
        self._resume_after(awaited)

    def cancel(self) -> None:
        """End the coroutine where it waits. Its future is not cancelled, because others may share it."""
        self.is_running = False
        self._steps.close()

    def _resume_after(self, future: "asyncio.Future[object]") -> None:
        # A task resets this flag in the same way, so that others can await the future too.
        future._asyncio_future_blocking = False  # noqa: SLF001
        future.add_done_callback(self._resume)

    def _resume(self, future: "asyncio.Future[object]") -> None:
        was_running, self.is_running = self.is_running, False
        try:
            if not was_running:
                # Otherwise asyncio would log the error that the cancelled coroutine no longer needs.
                future.exception()
            elif (awaited := next(self._steps, None)) is not None:
                self.is_running = True
                self._resume_after(awaited)
        except asyncio.CancelledError:
            pass  # at shutdown, the event loop cancels the tasks that such coroutines wait for


def run_eagerly(coroutine: Coroutine[object, None, object]) -> EagerRun | None:
    """Run a coroutine at once, and resume it whenever its future is done. Return None if it did not wait.

    The coroutine must handle its own errors. It has no current task, so it may await futures, tasks, events
    and locks, but cannot use `asyncio.timeout` or `asyncio.sleep(0)`.
    """
    steps = coroutine.__await__()
    awaited = next(steps, None)
    return None if awaited is None else EagerRun(steps, awaited)
