"""Times a page's way over an emulated line.

What lives here: when it began, how many bytes passed, and how long nothing did. What must not: what is judged
of it (transfers.py).

The time begins with the first bytes on the line: how long a program takes to start is not the line's matter.
"""

import time
from typing import Final

from loadgen.drill.relay import Relay
from loadgen.drill.transfers import LATER_MOST_S, SILENT_MOST_S, Transfer

#: A transfer that takes so many times what the line needs is not waited for.
_PATIENCE: Final = 3
_BEGINS_WITHIN_S: Final = 30.0
#: Less is no part of a page, but what connections say that stand idle.
_PROGRESS_BYTES: Final = 1000


class Meter:
    """way: the page's. begun_bytes: so many pass beside it before it begins. patience_s: since it began.
    slower: as in Transfer.problems."""

    def __init__(
        self, line: Relay, way: str, size_bytes: int, bytes_s: float, begun_bytes: int = 0,
        slower: float = 1.0,
    ) -> None:  # fmt: skip
        self._line = line
        self._way = way
        self._size_bytes = size_bytes
        self._needed_s = size_bytes / bytes_s
        self._begun_bytes = begun_bytes
        self.patience_s = slower * (_PATIENCE * self._needed_s + LATER_MOST_S + SILENT_MOST_S)
        self._before = line.passed_bytes(way)
        self._created = self._progress_at = time.monotonic()
        self._began = 0.0
        self._passed = self._progress = 0
        self._hung = False
        self._silent_s = 0.0

    def look(self) -> int:
        """How many bytes have passed. To be called often."""
        self._passed = self._line.passed_bytes(self._way) - self._before
        now = time.monotonic()
        if not self._began and self._passed > self._begun_bytes:
            self._began = now
        if self._passed >= self._progress + _PROGRESS_BYTES:
            self._progress, self._progress_at = self._passed, now
        elif self._hung:
            self._silent_s = max(self._silent_s, now - self._progress_at)
        return self._passed

    def begin(self) -> None:
        """Without waiting for the first bytes."""
        self._began = time.monotonic()

    def hangs(self) -> None:
        """A holder does, from now on."""
        self._hung = True

    def is_too_late(self) -> bool:
        since, within_s = (self._began, self.patience_s) if self._began else (self._created, _BEGINS_WITHIN_S)
        return time.monotonic() > since + within_s

    def transfer(self, what: str, error: str = "") -> Transfer:
        """It has ended."""
        took_s = time.monotonic() - (self._began or self._created)
        return Transfer(
            what=what, size_bytes=self._size_bytes, needed_s=self._needed_s, took_s=took_s,
            line_bytes=self.look(), hung=self._hung, silent_s=self._silent_s, error=error,
        )  # fmt: skip
