"""The log of a host: the lines of all its processes on standard output, each after its process's name."""

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf
from typing import IO, Final

from dws.errors import DwsError
from dws.runtime.log_format import LogWriter
from dws.runtime.processes import ChildProcess, RestartableProcess

_log = logging.getLogger("dws.host")

_LINE_MAX_BYTES: Final = 64 << 10
_LAST_LINES_S: Final = 1.0

_output = LogWriter(lambda line: os.write(sys.stdout.fileno(), line.encode(errors="backslashreplace")))


def print_line(line: str) -> None:
    """Write a line to standard output in one piece."""
    _output.write(f"{line}\n")


class RelayedNode(RestartableProcess):
    """A node whose log a thread copies to standard output. An access log goes there directly."""

    last_line = ""
    last_line_at = -inf
    on_line: Callable[[str], None] | None = None
    on_exit: Callable[[], None] | None = None
    """Called in the relay thread when the log ends, which is usually just before the process does."""
    _relay: threading.Thread | None = None
    _log_descriptor = -1

    def _spawn(
        self, command: Sequence[str], inherited: Sequence[int] = (), variables: Mapping[str, str] = {}
    ) -> ChildProcess:
        read, write = os.pipe()
        with open(write, "wb") as log:
            self._start_relay(read)
            return ChildProcess(command, inherited, variables, stderr=log)

    def _start_relay(self, descriptor: int) -> None:
        self._log_descriptor = descriptor
        self._relay = threading.Thread(target=self._copy, args=[os.fdopen(descriptor, "rb")], daemon=True)
        self._relay.start()

    def _copy(self, log: IO[bytes]) -> None:
        with log:
            while line := log.readline(_LINE_MAX_BYTES):
                text = line.decode(errors="backslashreplace").rstrip()
                self._note(text)
                self.last_line_at = time.monotonic()
                print_line(f"{self.name} | {text}")
                if self.on_line:
                    self.on_line(text)
        if self.on_exit:
            self.on_exit()

    def _note(self, line: str) -> None:
        self.last_line = line

    def wait(self, until: float) -> bool:
        has_exited = super().wait(until)
        if self._relay is not None:
            self._relay.join(_LAST_LINES_S)
        return has_exited


class FailureLog:
    """Logs each kind of failure of a repeated action once, after the action has failed for `quiet_s`."""

    def __init__(self, action: str, quiet_s: float = 0.0) -> None:
        self._action = action
        self._quiet_s = quiet_s
        self._worked_at = time.monotonic()
        self._last_kind: type[Exception] | None = None

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Log and absorb a DwsError or an OSError."""
        try:
            yield
        except (DwsError, OSError) as error:
            if type(error) is not self._last_kind and time.monotonic() - self._worked_at >= self._quiet_s:
                _log.warning("cannot %s yet: %s", self._action, error)
                self._last_kind = type(error)
        else:
            if self._last_kind is not None:
                _log.info("can %s now", self._action)
            self._last_kind, self._worked_at = None, time.monotonic()
