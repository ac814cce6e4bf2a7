"""Stores a manifest as runs of lines, so that a backup uploads only the lines that have changed."""

import sqlite3
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import Executor
from functools import partial
from typing import Final

import msgspec
from blake3 import blake3

from dws.backup.encrypted.layout import LISTS, Line, ListInfo, Run, Snapshot, new_name
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import THREADS, Uploads
from dws.backup.encrypted.scratch import Table
from dws.protocol.limits import MIB
from dws.tenancy.history import folder_of

_LIST_BYTES: Final = MIB
_REUSED_MIN_LINES: Final = 32
#: A snapshot is read into memory, and each scattered change adds up to two runs to it. At this many runs,
#: the rest of the manifest is stored again, and so is all of the next manifest.
_RUNS_MAX: Final = 50_000


def reusable_lists(snapshot: Snapshot) -> set[str]:
    """Return the lists of a backup that the next one may refer to.

    The lines of short and of mostly outdated lists are stored again. Reading a manifest therefore takes no
    more work after a thousand backups than after a few.
    """
    if len(snapshot.runs) >= _RUNS_MAX:
        return set()
    used: Counter[str] = Counter()
    for run in snapshot.runs:
        used[run.list_name] += run.count
    return {name for name in used if used[name] >= max(_REUSED_MIN_LINES, snapshot.lists[name].lines / 2)}


def count_unshared(old: list[Run], new: list[Run]) -> int:
    """Return the number of lines in the `old` runs that are in none of the `new` runs."""
    masks: Counter[str] = Counter()  # one bit for each line of a list
    for run in new:
        masks[run.list_name] |= _mask(run)
    return sum((_mask(run) & ~masks[run.list_name]).bit_count() for run in old)


def _mask(run: Run) -> int:
    return ((1 << run.count) - 1) << run.first


class ListWriter:
    """Writes one manifest. After `flush`, `runs` and `lists` describe it for its snapshot."""

    def __init__(self, metadata: MetadataStore, database: sqlite3.Connection, pool: Executor) -> None:
        self.runs: list[Run] = []
        self.lists: dict[str, ListInfo] = {}
        self._metadata = metadata
        self._uploads = Uploads(pool, THREADS)
        self._offered: dict[str, ListInfo] = {}
        self._positions = Table(database, "positions", tuple[str, int])
        """The list and the number of each offered line, by the line's hash."""
        self._begin_list()

    def _begin_list(self) -> None:
        self._name = new_name(LISTS)
        self._lines: list[msgspec.Raw] = []
        self._folders: set[str] = set()
        self._size_bytes = 0

    def offer(self, name: str, info: ListInfo, lines: Iterable[Line] = ()) -> None:
        """Let the manifest refer to a stored list. If its `lines` are given, `append` recognizes them."""
        self._offered[name] = info
        for number, line in enumerate(lines):
            self._positions[_hash(msgspec.json.encode(line))] = name, number

    def refer_to(self, run: Run) -> bool:
        """Append stored lines. Return False if their list was not offered, or there are too many runs."""
        if len(self.runs) >= _RUNS_MAX or run.list_name not in self._offered:
            return False
        self.lists[run.list_name] = self._offered[run.list_name]
        self._add_run(run.list_name, run.first, run.count)
        return True

    def append(self, line: Line) -> None:
        encoded = msgspec.json.encode(line)
        position = self._positions.get(_hash(encoded)) if self._offered else None
        if position and self.refer_to(Run(*position, 1)):
            return
        self._add_run(self._name, len(self._lines), 1)
        self._lines.append(msgspec.Raw(encoded))
        self._folders.add(folder_of(line.entry.name))
        self._size_bytes += len(encoded)
        if self._size_bytes >= _LIST_BYTES:
            self._end_list()

    def _add_run(self, name: str, first: int, count: int) -> None:
        if self.runs and (last := self.runs[-1]).list_name == name and last.first + last.count == first:
            last.count += count
        else:
            self.runs.append(Run(name, first, count))

    def flush(self) -> None:
        if self._lines:
            self._end_list()
        self._uploads.wait()

    def _end_list(self) -> None:
        self.lists[self._name] = ListInfo(len(self._lines), sorted(self._folders))
        self._uploads.start(partial(self._metadata.put, self._name, self._lines))
        self._begin_list()


def _hash(encoded: bytes) -> str:
    return blake3(encoded).hexdigest(20)
