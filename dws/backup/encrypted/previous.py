"""Compares the entries of a new backup with the manifest of the previous one.

Both are mostly in name order, so a window in memory moves along the previous manifest and answers most
lookups. An index on disk answers the rest. The order therefore affects only the speed, never the result.
"""

import sqlite3
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import accumulate
from typing import Final

from dws.backup.base.manifest import BackupEntry
from dws.backup.encrypted.layout import Chunk, Line, Run
from dws.protocol.limits import BATCH_MAX_PAGES

#: The window has two segments, because a backup looks up a whole batch's content before it lists the batch.
_SEGMENT_LINES: Final = BATCH_MAX_PAGES

#: A line's position in the manifest, its entry, and the location of its content.
_Found = tuple[int, BackupEntry, list[Chunk]]


class PreviousManifest:
    """The lines of the previous backup whose content may be reused. It is empty until `load` is called."""

    def __init__(self, database: sqlite3.Connection, read: Callable[[Run], Iterable[Line]]) -> None:
        self._database = database
        self._read = read
        self._runs: list[Run] = []
        self._starts = [0]
        """The position of each run's first line, and finally the number of lines."""
        self._unusable: Set[str] = frozenset()
        self._segment = self._last_position = -2
        self._by_version: list[dict[tuple[str, str], _Found]] = [{}, {}]
        self._by_digest: list[dict[str, list[Chunk]]] = [{}, {}]

    def load(
        self, runs: list[Run], unusable: Set[str], on_large: Callable[[str, list[Chunk]], None],
        on_read: Callable[[int], None],
    ) -> None:  # fmt: skip
        """Index a manifest.

        Args:
            unusable: The manifest's packs that the new backup must not refer to.
            on_large: Called for each content with several chunks, because the index has only whole content.
            on_read: Called with the number of lines read since the last call.
        """
        self._runs, self._unusable = runs, unusable
        self._starts = [0, *accumulate(run.count for run in runs)]
        # Hashes take less time to sort than texts. Each lookup compares the line itself.
        self._database.execute("CREATE TABLE previous (position INTEGER PRIMARY KEY, digest, version)")
        for start, run in zip(self._starts, runs, strict=False):
            keys = []
            for position, line in enumerate(self._read(run), start):
                entry, chunks = line.entry, line.chunks
                if chunks and len(chunks) > 1:
                    on_large(entry.digest, chunks)
                if chunks is not None and not (unusable and _uses_any(chunks, unusable)):
                    keys.append((position, hash(entry.digest), hash((entry.name, entry.version))))
            self._database.executemany("INSERT INTO previous VALUES (?, ?, ?)", keys)
            on_read(run.count)
        self._database.execute("CREATE INDEX previous_keys ON previous (digest, version)")
        self._move_window(0)

    def locate(self, digest: str) -> list[Chunk] | None:
        """Return the location of content under any name, or None."""
        if not self._runs:
            return None
        for segment in self._by_digest:
            if digest in segment:
                return segment[digest]
        found = self._search("digest = ?", hash(digest))
        return next((chunks for _, entry, chunks in found if entry.digest == digest), None)

    def match(self, entry: BackupEntry) -> _Found | None:
        """Return the line that has exactly this entry, or None. The window follows the matches."""
        if not self._runs:
            return None
        key = entry.name, entry.version
        found = self._by_version[0].get(key) or self._by_version[1].get(key)
        if found is None:
            candidates = self._search("digest = ? AND version = ?", hash(entry.digest), hash(key))
            found = next((it for it in candidates if it[1] == entry), None)
        if found is None or found[1] != entry:
            return None
        position = found[0]
        step = position // _SEGMENT_LINES - self._segment
        # A single line that is out of order is not worth a jump.
        if step and (step == 1 or position == self._last_position + 1):
            self._move_window(self._segment + step)
        self._last_position = position
        return found

    def runs_between(self, start: int, end: int) -> Iterator[Run]:
        """Yield the runs of the lines from the position `start` up to `end`."""
        while start < min(end, self._starts[-1]):
            number = bisect(self._starts, start) - 1
            run, count = self._runs[number], min(end, self._starts[number + 1]) - start
            yield Run(run.list_name, run.first + start - self._starts[number], count)
            start += count

    def _move_window(self, segment: int) -> None:
        for number in [segment + 1] if segment == self._segment + 1 else [segment, segment + 1]:
            by_version, by_digest = {}, {}
            for found in self._usable_lines(number * _SEGMENT_LINES, _SEGMENT_LINES):
                _, entry, chunks = found
                if len(chunks) <= 1:  # a large page's line can take much memory
                    by_version[entry.name, entry.version], by_digest[entry.digest] = found, chunks
            self._by_version = [self._by_version[1], by_version]
            self._by_digest = [self._by_digest[1], by_digest]
        self._segment = segment

    def _search(self, condition: str, *hashes: int) -> Iterator[_Found]:
        for (position,) in self._database.execute(f"SELECT position FROM previous WHERE {condition}", hashes):
            yield from self._usable_lines(position, 1)

    def _usable_lines(self, position: int, count: int) -> Iterator[_Found]:
        unusable = self._unusable
        for run in self.runs_between(position, position + count):
            for line in self._read(run):
                if line.chunks is not None and not (unusable and _uses_any(line.chunks, unusable)):
                    yield position, line.entry, line.chunks
                position += 1


def _uses_any(chunks: list[Chunk], packs: Set[str]) -> bool:
    return any(chunk.block.pack in packs for chunk in chunks)
