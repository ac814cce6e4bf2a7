"""The omissions of one run. The survey, the copy and the comparison may each find the same one."""

import sqlite3
import threading
from typing import Final

from blake3 import blake3

from dws.backup.encrypted.scratch import Table
from dws.backup.importing.omissions import Omission, OnOmission

_KEPT_MAX: Final = 1_000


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
