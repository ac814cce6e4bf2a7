"""Lines on their way to a file, or to standard output, for which no request ever waits.

A thread writes them, whole, so several processes may share a file. It opens the file by its name each time:
one that was moved away or emptied needs no signal. What cannot be written is dropped, and the process's
own log says so. What must not live here: what a line says (access_log.py).
"""

import logging
import os
import select
import stat
import sys
import threading
from collections import deque
from typing import Final, Self

from dws.errors import ConfigError
from dws.nodes.processes import STANDARD_OUTPUT

_log = logging.getLogger(__name__)

#: Lines that wait to be written; the oldest give way.
WAITING_MAX: Final = 50_000
_WRITE_EVERY_S: Final = 0.2
_CLOSE_S: Final = 2.0


class LogFile:
    """Writes while it is entered. Raises ConfigError if the file cannot be opened."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._waiting: deque[str] = deque(maxlen=WAITING_MAX)
        self.append = self._waiting.append
        """Takes a line with its end, of ASCII and no longer than PIPE_BUF."""
        self._fault = ""
        self._closing = threading.Event()
        self._writer = threading.Thread(target=self._write_on, name="access-log", daemon=True)
        check_writable(path)

    def __enter__(self) -> Self:
        self._writer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._writer.join(_CLOSE_S)

    def _write_on(self) -> None:
        while not self._closing.wait(_WRITE_EVERY_S):
            self.flush()
        self.flush()

    def flush(self) -> None:
        """Write what waits. A fault is told when it begins, and when it is over."""
        lines = [self._waiting.popleft() for _ in range(len(self._waiting))]
        if not lines:
            return
        fault = "they come faster than it takes them" if len(lines) == WAITING_MAX else ""
        try:
            _write(self._path, "".join(lines).encode())
        except OSError as error:
            fault = error.strerror or str(error)
        if fault and fault != self._fault:
            _log.error("lines of the access log %s are lost: %s", self._path, fault)
        elif self._fault and not fault:
            _log.warning("the access log %s is written again", self._path)
        self._fault = fault


def check_writable(path: str) -> None:
    """Make the file if it is not there, or raise ConfigError."""
    try:
        os.close(_open(path))
    except OSError as error:
        raise ConfigError(f"cannot write the access log {path}: {error.strerror}") from None


def _open(path: str) -> int:
    if path == STANDARD_OUTPUT:
        return os.dup(sys.stdout.fileno())
    # Without waiting for the reader of a named pipe. Visitors' addresses are not for every user to read.
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o640)
    os.set_blocking(descriptor, True)
    return descriptor


def _write(path: str, lines: bytes) -> None:
    descriptor = _open(path)
    try:
        # A pipe mixes longer writes with those of other processes.
        most = len(lines) if stat.S_ISREG(os.fstat(descriptor).st_mode) else select.PIPE_BUF
        start = 0
        while start < len(lines):
            end = lines.rindex(b"\n", start, start + most) + 1
            start += os.write(descriptor, lines[start:end])
    finally:
        os.close(descriptor)
