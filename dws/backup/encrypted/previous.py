"""Compares the entries of a new backup with the manifest of the previous one.

Both are mostly in name order, so a window in memory moves along the previous manifest and answers most
lookups. An index on disk answers the rest. The order therefore affects only the speed, never the result.
"""

import sqlite3
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import accumulate, chain
from typing import Final

from msgspec import Struct, msgpack

from dws.backup.base.manifest import BackupEntry
from dws.backup.encrypted.layout import Chunk, Line, Run
from dws.backup.encrypted.pack_usage import Use, uses_of
from dws.backup.encrypted.scratch import Table, insert_rows
from dws.protocol.limits import BATCH_MAX_PAGES

#: The window has two segments, because a backup looks up a whole batch's content before it lists the batch.
_SEGMENT_LINES: Final = BATCH_MAX_PAGES

_encode: Final = msgpack.Encoder().encode


class _Segment(Struct):
    """Consecutive lines, in a form that loads quickly. It omits those of large pages, which can be long.

    Attributes:
        lines: The position and the chunks of each line, by its encoded entry.
    """

    lines: dict[bytes, tuple[int, tuple[Use, ...]]] = {}
    digests: set[str] = set()


class PreviousManifest:
    """The lines of the previous backup whose content may be reused. It is empty until `load` is called."""

    def __init__(self, database: sqlite3.Connection, read: Callable[[Run], Iterable[Line]]) -> None:
        self._database = database
        self._read = read
        self._runs: list[Run] = []
        self._starts = [0]
        """The position of each run's first line, and finally the number of lines."""
        self._segments = Table(database, "segments", _Segment)
        self._window = _Segment(), _Segment()
        self._segment = self._last_position = 0
        """The number of the window's first segment, and the position of the last match."""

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
        self._runs = runs
        self._starts = [0, *accumulate(run.count for run in runs)]
        # Hashes take less time to sort than texts. Each lookup compares the line itself.
        self._database.execute("CREATE TABLE previous (position INTEGER PRIMARY KEY, digest, entry)")
        for number, start in enumerate(range(0, self._starts[-1], _SEGMENT_LINES)):
            segment, keys = _Segment(), []
            for position, line in self._lines(start, _SEGMENT_LINES):
                digest, chunks = line.entry.digest, line.chunks
                if chunks and len(chunks) > 1:
                    on_large(digest, chunks)
                if chunks is None or (unusable and any(it.block.pack in unusable for it in chunks)):
                    continue
                encoded = _encode(line.entry)
                keys.append((position, hash(digest), hash(encoded)))
                if len(chunks) <= 1:
                    uses = ((chunks[0].block.pack, digest, chunks[0].size_bytes),) if chunks else ()
                    segment.lines[encoded] = position, uses
                    segment.digests.add(digest)
            insert_rows(self._database, "previous", keys)
            self._segments[str(number)] = segment
            on_read(len(keys))
        self._database.execute("CREATE INDEX previous_keys ON previous (digest, entry)")
        self._move_window(0)

    def is_in_window(self, digest: str) -> bool:
        """Return True if a line near the last match has this content. It is much faster than `locate`."""
        return digest in self._window[0].digests or digest in self._window[1].digests

    def locate(self, digest: str) -> list[Chunk] | None:
        """Return the location of content under any name, or None."""
        for _, line in self._search("digest = ?", hash(digest)) if self._runs else ():
            if line.entry.digest == digest:
                return line.chunks
        return None

    def match(self, entry: BackupEntry) -> tuple[int, Iterable[Use]] | None:
        """Return the position and the chunks of the line with exactly this entry. The window follows."""
        if not self._runs:
            return None
        key = _encode(entry)
        found = self._window[0].lines.get(key) or self._window[1].lines.get(key) or self._find(entry)
        if found is None:
            return None
        position = found[0]
        step = position // _SEGMENT_LINES - self._segment
        # A single line that is out of order is not worth a jump.
        if step and (step == 1 or position == self._last_position + 1):
            self._move_window(self._segment + step)
        self._last_position = position
        return found

    def _find(self, entry: BackupEntry) -> tuple[int, Iterable[Use]] | None:
        candidates = self._search("digest = ? AND entry = ?", hash(entry.digest), hash(_encode(entry)))
        return next(((at, uses_of(line)) for at, line in candidates if line.entry == entry), None)

    def runs_between(self, start: int, end: int) -> Iterator[Run]:
        """Yield the runs of the lines from the position `start` up to `end`."""
        while start < min(end, self._starts[-1]):
            number = bisect(self._starts, start) - 1
            run, count = self._runs[number], min(end, self._starts[number + 1]) - start
            yield Run(run.list_name, run.first + start - self._starts[number], count)
            start += count

    def _move_window(self, number: int) -> None:
        first = self._window[1] if number == self._segment + 1 else self._read_segment(number)
        self._window, self._segment = (first, self._read_segment(number + 1)), number

    def _read_segment(self, number: int) -> _Segment:
        return self._segments.get(str(number)) or _Segment()

    def _search(self, condition: str, *hashes: int) -> Iterator[tuple[int, Line]]:
        for (position,) in self._database.execute(f"SELECT position FROM previous WHERE {condition}", hashes):
            yield from self._lines(position, 1)

    def _lines(self, start: int, count: int) -> Iterator[tuple[int, Line]]:
        return enumerate(chain.from_iterable(map(self._read, self.runs_between(start, start + count))), start)
