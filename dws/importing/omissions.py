"""What an import cannot carry over. The survey, the copy and the comparison may find the same omission."""

import sqlite3
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

from blake3 import blake3

from dws.backup.encrypted.scratch import Table

_KEPT_MAX: Final = 1_000


class Omission(NamedTuple):
    """An object, a setting or a permission that is left out or narrowed. `where` names it in the source."""

    where: str
    reason: str


#: Several threads may call this at once.
OnOmission = Callable[[Omission], None]


class OmissionLog:
    """An `OnOmission` that passes each omission on once, counts them, and keeps the first ones."""

    def __init__(self, scratch: sqlite3.Connection, show: OnOmission) -> None:
        self.count = 0
        self.first: list[Omission] = []
        self._show = show
        self._lock = threading.Lock()
        # Millions of objects may be left out.
        self._seen = Table(scratch, "omissions", bool)

    def __call__(self, omission: Omission) -> None:
        digest = blake3(ascii(omission).encode()).hexdigest(16)
        with self._lock:
            if digest not in self._seen:
                self._seen[digest] = True
                self.count += 1
                if self.count <= _KEPT_MAX:
                    self.first.append(omission)
                self._show(omission)
