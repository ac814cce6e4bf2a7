"""Worker processes of one parent, which never outlive it.

One that dies is started again, after a pause that grows if it dies again and again. What must not live here:
what runs in them, and how many there are (dws/apps/master.py, dws/http/workers.py).
"""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from dws.nodes.processes import Backoff, again_text, node_environment
from patterns.zeromq import interrupts

_LOOK_EVERY_S: Final = 0.1
#: How long one that was replaced or told to stop may go on with its requests, and a little.
_STOP_S: Final = 35.0
#: What a wrong command ends with, and so what a process ends with whose app cannot be loaded.
_USAGE: Final = 2


class WorkerSlot:
    """One slot, and the process that has it now. name: in the log. inherited: descriptors that each gets."""

    def __init__(
        self, command: Sequence[str], name: str, log: logging.Logger, inherited: Sequence[int] = ()
    ) -> None:
        self._command = command
        self._name = name
        self._log = log
        self._inherited = inherited
        self._backoff = Backoff(0.5, 30.0)
        self._start_at = 0.0
        self._started_at = 0.0
        self._starts = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline = -1
        self._old: list[tuple[subprocess.Popen[bytes], int]] = []
        """Those that still answer what they had."""

    def start(self) -> None:
        read, self._lifeline = os.pipe()
        try:
            self._process = subprocess.Popen(
                [*self._command, "--lifeline", str(read)],
                stdin=subprocess.DEVNULL,
                pass_fds=[read, *self._inherited],
                # Ctrl-C on a terminal reaches the parent, which stops it in turn.
                start_new_session=True,
                env=node_environment() | {"PYTHONUNBUFFERED": "1"},
            )
        finally:
            os.close(read)
        self._started_at = time.monotonic()
        self._starts += 1

    def look(self, now: float) -> int | None:
        """Start it again if it has ended. The exit code if the first one was started wrongly: later ones
        may have found a file that somebody was writing."""
        for old in list(self._old):
            if old[0].poll() is not None:
                self._old.remove(old)
                os.close(old[1])
        if self._process is None:
            if now >= self._start_at:
                self.start()
            return None
        code = self._process.poll()
        if code is None:
            return None
        self._process = None
        os.close(self._lifeline)
        if code == _USAGE and self._starts == 1:
            return code
        pause_s = self._backoff.after(now - self._started_at)
        self._start_at = now + pause_s
        self._log.error("%s ended with %d; %s", self._name, code, again_text(pause_s))
        return None

    def replace(self) -> None:
        """Start another one, and have this one end when its requests have ended."""
        if self._process is not None:
            self._process.terminate()
            self._old.append((self._process, self._lifeline))
        self.start()

    def stop(self) -> None:
        for process in self._all():
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)

    def wait(self, until: float) -> None:
        for process in self._all():
            try:
                process.wait(max(0.0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _all(self) -> Iterator[subprocess.Popen[bytes]]:
        if self._process is not None:
            yield self._process
        yield from (process for process, _ in self._old)


@contextmanager
def kept(slots: Sequence[WorkerSlot]) -> Iterator[Callable[[], int]]:
    """Within, their processes run and signals are noted. Gives a function to call again and again, which
    waits a moment and looks at each: the exit code of one that cannot start, else 0."""

    def look() -> int:
        if interrupts.wait(_LOOK_EVERY_S):
            return 0
        return max(slot.look(time.monotonic()) or 0 for slot in slots)

    with interrupts.noted(_STOP_S + 5.0):
        try:
            for slot in slots:
                slot.start()
            yield look
        finally:
            for slot in slots:
                slot.stop()
            until = time.monotonic() + _STOP_S
            for slot in slots:
                slot.wait(until)
