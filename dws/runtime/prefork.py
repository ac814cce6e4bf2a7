"""Prefork worker processes, which are restarted with backoff and never outlive their parent."""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from dws.runtime.processes import Backoff, ChildProcess, restart_text
from patterns.zeromq import interrupts

_POLL_INTERVAL_S: Final = 0.1
#: How long a stopping or replaced worker may take to finish its requests, plus a margin. It is then killed.
_STOP_TIMEOUT_S: Final = 35.0
#: How long a gateway that has a successor may take to finish its transfers, which may be on slow lines.
DRAIN_S: Final = 3600.0
#: The exit code for a usage error, which a worker also returns if its app cannot be loaded.
_USAGE_EXIT_CODE: Final = 2


class WorkerSlot:
    """A slot that keeps one worker process running. Each worker inherits the `inherited` file descriptors."""

    def __init__(
        self, command: Sequence[str], name: str, log: logging.Logger, inherited: Sequence[int] = ()
    ) -> None:
        self._command = command
        self._name = name
        self._log = log
        self._inherited = inherited
        self._backoff = Backoff(0.5, 30.0)
        self._start_at = 0.0
        self._starts = 0
        self._process: ChildProcess | None = None
        self._old: list[ChildProcess] = []
        """Replaced workers that are finishing their requests."""

    def start(self) -> None:
        self._process = ChildProcess(self._command, self._inherited, {"PYTHONUNBUFFERED": "1"})
        self._starts += 1

    def look(self, now: float) -> int | None:
        """Restart the worker if it has exited. If its first start failed with a usage error, return that exit
        code instead. Later usage errors are retried: the worker may have read a half-written file."""
        for old in list(self._old):
            if old.poll() is not None:
                self._old.remove(old)
                old.finish()
        if self._process is None:
            if now >= self._start_at:
                self.start()
            return None
        code = self._process.poll()
        if code is None:
            return None
        process, self._process = self._process, None
        process.finish()
        if code == _USAGE_EXIT_CODE and self._starts == 1:
            return code
        pause_s = self._backoff.after(now - process.started_at)
        self._start_at = now + pause_s
        self._log.error("%s exited with status %d; %s", self._name, code, restart_text(pause_s))
        return None

    def replace(self) -> None:
        """Start a new worker, and let the current one exit once it has finished its requests."""
        if self._process is not None:
            self._process.terminate()
            self._old.append(self._process)
            self._process = None
        self.start()

    @property
    def processes(self) -> list[ChildProcess]:
        return [process for process in (self._process, *self._old) if process is not None]


@contextmanager
def supervise_slots(slots: Sequence[WorkerSlot], drain_s: float = 0.0) -> Iterator[Callable[[], int]]:
    """Run the workers and catch termination signals for the duration of the `with` block.

    Yield a function to call in a loop. It waits briefly, restarts dead workers, and returns the exit code of
    a worker that cannot start, or 0. The workers get `drain_s` more seconds than usual to stop.
    """

    def look() -> int:
        if interrupts.wait(_POLL_INTERVAL_S):
            return 0
        return max(slot.look(time.monotonic()) or 0 for slot in slots)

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
