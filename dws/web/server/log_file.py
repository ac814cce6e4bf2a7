"""A log writer for a file or standard output that never blocks a request.

A background thread writes whole lines, so several processes can share a file. The file is reopened for each
write, so log rotation needs no signal. Lines that cannot be written are dropped, and an error is logged.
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
from dws.runtime.processes import STANDARD_OUTPUT

_log = logging.getLogger("dws.http.log_file")

#: The maximum number of queued lines. Beyond it, the oldest lines are dropped.
WAITING_MAX: Final = 50_000
_WRITE_EVERY_S: Final = 0.2
_CLOSE_S: Final = 2.0


class LogFile:
    """A context manager that writes queued lines to a file. Raises ConfigError if it cannot be opened."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._waiting: deque[str] = deque(maxlen=WAITING_MAX)
        self.append = self._waiting.append
        """Queue one line, including its newline, of at most PIPE_BUF bytes."""
        self._failure = ""
        self._closing = threading.Event()
        self._writer = threading.Thread(target=self._write_loop, name="access-log", daemon=True)
        check_writable(path)

    def __enter__(self) -> Self:
        self._writer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._writer.join(_CLOSE_S)

    def _write_loop(self) -> None:
        while not self._closing.wait(_WRITE_EVERY_S):
            self.flush()
        self.flush()

    def flush(self) -> None:
        """Write the queued lines. A write failure is logged once when it starts and once when it ends."""
        lines = [self._waiting.popleft() for _ in range(len(self._waiting))]
        if not lines:
            return
        failure = "the write queue is full" if len(lines) == WAITING_MAX else ""
        try:
            _write(self._path, "".join(lines).encode())
        except OSError as error:
            failure = error.strerror or str(error)
        if failure and failure != self._failure:
            _log.error("dropping lines of the access log %s: %s", self._path, failure)
        elif self._failure and not failure:
            _log.warning("writing to the access log %s has resumed", self._path)
        self._failure = failure


def check_writable(path: str) -> None:
    """Create the file if it does not exist. Raises ConfigError if it is not writable."""
    try:
        os.close(_open(path))
    except OSError as error:
        raise ConfigError(f"cannot write the access log {path}: {error.strerror}") from None


def _open(path: str) -> int:
    if path == STANDARD_OUTPUT:
        return os.dup(sys.stdout.fileno())
    # Do not block on a named pipe without a reader. The mode hides client addresses from other users.
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o640)
    os.set_blocking(descriptor, True)
    return descriptor


def _write(path: str, lines: bytes) -> None:
    descriptor = _open(path)
    try:
        # On a pipe, longer writes can be interleaved with those of other processes.
        limit_bytes = len(lines) if stat.S_ISREG(os.fstat(descriptor).st_mode) else select.PIPE_BUF
        start = 0
        while start < len(lines):
            end = lines.rindex(b"\n", start, start + limit_bytes) + 1
            start += os.write(descriptor, lines[start:end])
    finally:
        os.close(descriptor)
