"""Prefork worker processes, which are restarted with backoff and never outlive their parent."""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from dws.runtime.processes import Backoff, ChildProcess, Process, RestartableChild
from patterns.zeromq import interrupts

_POLL_INTERVAL_S: Final = 0.1
#: How long a stopping or replaced worker may take to finish its requests, plus a margin. It is then killed.
_STOP_TIMEOUT_S: Final = 35.0
#: How long a gateway that has a successor may take to finish its transfers, which may be on slow lines.
DRAIN_S: Final = 3600.0
#: The exit code for a usage error, which a worker also returns if its app cannot be loaded.
_USAGE_EXIT_CODE: Final = 2


class WorkerSlot(RestartableChild):
    """A slot that keeps one worker process running. Each worker inherits the `inherited` file descriptors."""

    def __init__(
        self, command: Sequence[str], name: str, log: logging.Logger, inherited: Sequence[int] = ()
    ) -> None:
        spawn = partial(ChildProcess, command, inherited, {"PYTHONUNBUFFERED": "1"})
        super().__init__(name, spawn, Backoff(0.5, 30.0))
        self._log = log
        self._starts = 0
        self._old: list[Process] = []
        """Replaced workers that are finishing their requests."""

    def start(self) -> None:
        super().start()
        self._starts += 1

    def look(self) -> int:
        """Restart the worker if it has exited, and return 0. If its first run had a usage error, return that
        code instead. Later usage errors are retried: the worker may have read a half-written file."""
        for old in [each for each in self._old if each.poll() is not None]:
            self._old.remove(old)
            old.finish()
        if (code := self.exit_code()) is None:
            self.start_if_due(self._log.error)
        elif code == _USAGE_EXIT_CODE and self._starts == 1:
            self.wait(0.0)
            return code
        else:
            self.notice_exit(self._log.error)
        return 0

    def replace(self) -> None:
        """Start a new worker, and let the current one exit once it has finished its requests."""
        self.terminate()
        self._old, self._process, self._start_at = self.processes, None, 0.0
        self.start_if_due(self._log.error)

    @property
    def processes(self) -> list[Process]:
        return [process for process in (self._process, *self._old) if process is not None]


@contextmanager
def supervise_slots(slots: Sequence[WorkerSlot], drain_s: float = 0.0) -> Iterator[Callable[[], int]]:
    """Run the workers and catch termination signals for the duration of the `with` block.

    Yield a function to call in a loop. It waits briefly, restarts dead workers, and returns the exit code of
    a worker that cannot start, or 0. The workers get `drain_s` more seconds than usual to stop.
    """

    def look() -> int:
        return 0 if interrupts.wait(_POLL_INTERVAL_S) else max(slot.look() for slot in slots)

    with interrupts.noted(drain_s + _STOP_TIMEOUT_S + 5.0):
        try:
            for slot in slots:
                slot.start()
            yield look
        finally:
            processes = [process for slot in slots for process in slot.processes]
            for process in processes:
                process.terminate()
            until = time.monotonic() + drain_s + _STOP_TIMEOUT_S
            for process in processes:
                process.finish(until)
