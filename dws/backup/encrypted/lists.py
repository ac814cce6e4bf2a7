"""Stores a manifest as runs of lines, so that a backup uploads only the lines that have changed.

A new backup is compared with the previous manifest. Both are mostly in name order, so a window in memory
moves along that manifest and answers most lookups. An index on disk answers the rest. The order therefore
affects only the speed, never the result.
"""

import sqlite3
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set
from concurrent.futures import Executor
from functools import partial
from itertools import accumulate, chain
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct, msgpack

from dws.backup.base.manifest import BackupEntry
from dws.backup.encrypted.layout import LISTS, Chunk, Line, ListInfo, Run, Snapshot, new_name
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import THREADS, Uploads
from dws.backup.encrypted.scratch import Table, Use, insert_rows, uses_of
from dws.protocol.limits import BATCH_MAX_PAGES, MIB
from dws.tenancy.history import folder_of

_LIST_BYTES: Final = MIB
_REUSED_MIN_LINES: Final = 32
#: A snapshot is read into memory, and each scattered change adds up to two runs to it. At this many runs,
#: the rest of the manifest is stored again, and so is all of the next manifest.
_RUNS_MAX: Final = 50_000

#: The window has two segments, because a backup looks up a whole batch's content before it lists the batch.
_SEGMENT_LINES: Final = BATCH_MAX_PAGES

_encode: Final = msgpack.Encoder().encode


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
