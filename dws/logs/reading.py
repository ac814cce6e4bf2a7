"""Each host's buffer of recent log entries, within a memory limit, and the reading of all hosts' buffers.

A full buffer drops the oldest entries of its largest group, so a flood displaces only its own kind. The
groups that may be noise get at most half of the memory, however many sites a scanner visits.

The buffer keeps no state for its readers. A reader returns the position of its last read, and gets the newer
entries and the number of those that it has missed. A slow reader therefore delays nothing.
"""

from collections import deque
from collections.abc import Mapping
from itertools import chain, takewhile
from sys import getsizeof
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple

from dws.logs.entries import Batch, Counts, Entry, Group
from dws.logs.query import Query, newest
from dws.protocol.limits import MIB

BUFFER_BYTES: Final = 3 * MIB
#: The memory that a stored entry takes, apart from the entry itself and its fields.
_OVERHEAD_BYTES: Final = 200
#: The part of the largest group that is dropped at once, so that finding that group is rare.
_DROPPED_PART: Final = 16


class Position(Struct, frozen=True, array_like=True):
    """How much a buffer had received at a read. `buffer_id` changes when its process restarts."""

    buffer_id: str
    received: Counts


_BEGINNING = Position("", Counts())


class Excerpt(Struct, frozen=True):
    """The result of a read. `missed` counts the new entries that were dropped, and may have matched."""

    entries: list[Entry]
    position: Position
    missed: int


class _Stored(NamedTuple):
    number: int
    size_bytes: int
    entry: Entry


class _Queue:
    def __init__(self) -> None:
        self.stored: deque[_Stored] = deque()
        self.size_bytes = 0


class LogBuffer:
    def __init__(self, buffer_id: str, max_bytes: int = BUFFER_BYTES) -> None:
        self.size_bytes = 0
        self._id = buffer_id
        self._max_bytes = max_bytes
        self._queues: dict[Group, _Queue] = {}
        self._received = Counts()

    def add(self, batch: Batch) -> None:
        self._received += batch.omitted
        for number, entry in enumerate(batch.entries, _total(self._received) + 1):
            size_bytes = _OVERHEAD_BYTES + getsizeof(entry) + sum(map(getsizeof, astuple(entry)))
            queue = self._queues.get(entry.group) or self._queues.setdefault(entry.group, _Queue())
            queue.stored.append(_Stored(number, size_bytes, entry))
            queue.size_bytes += size_bytes
            self.size_bytes += size_bytes
            while self.size_bytes > self._max_bytes:
                self._drop_some()
        self._received += Counts.of(batch.entries)

    def read(self, query: Query, after: Position | None = None) -> Excerpt:
        """Return the newest matching entries. With `after`, return only those that arrived since then."""
        start = after.received if after and after.buffer_id == self._id else Counts()
        last_read = _total(start)
        kept = [
            stored.entry
            for queue in self._queues.values()
            for stored in takewhile(lambda it: it.number > last_read, reversed(queue.stored))
        ]
        matching = list(filter(query.matches, kept))
        entries = newest(matching, query.limit)
        dropped = self._received - start - Counts.of(kept)
        missed = dropped.notable + dropped.routine * query.has_routine + len(matching) - len(entries)
        return Excerpt(entries, Position(self._id, self._received), max(missed, 0) if after else 0)

    def _drop_some(self) -> None:
        noise = [it for it in self._queues if it.may_be_noise]
        is_noisy = 2 * sum(self._queues[it].size_bytes for it in noise) > self._max_bytes
        group = max(noise if is_noisy else self._queues, key=lambda it: self._queues[it].size_bytes)
        queue = self._queues[group]
        for _ in range(1 + len(queue.stored) // _DROPPED_PART):
            size_bytes = queue.stored.popleft().size_bytes
            queue.size_bytes -= size_bytes
            self.size_bytes -= size_bytes
        if not queue.stored:
            del self._queues[group]


def _total(counts: Counts) -> int:
    return counts.notable + counts.routine


class LogRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A query. A reader that follows the log sends the `positions` of the last page as `after`."""

    query: Query
    after: dict[str, Position] | None = None

    def position_of(self, host: str) -> Position | None:
        return None if self.after is None else self.after.get(host, _BEGINNING)


class LogPage(Struct, frozen=True):
    """The matching entries of all hosts, oldest first.

    Attributes:
        positions: How far each host's log has been read, by the host's name.
        missed: The number of entries since the last page that cannot be shown, and may have matched.
        restarted: The hosts that have restarted since the last page, and may have lost unread entries.
        problems: Why a host's entries are missing, by the host's name.
    """

    entries: list[Entry]
    positions: dict[str, Position]
    missed: int
    restarted: list[str]
    problems: dict[str, str]


def merged(request: LogRequest, excerpts: Mapping[str, Excerpt], problems: Mapping[str, str]) -> LogPage:
    """Combine the excerpts of the hosts that have answered. The others keep their earlier positions."""
    earlier = request.after or {}
    positions = {host: earlier[host] for host in problems if host in earlier}
    positions |= {host: excerpt.position for host, excerpt in excerpts.items()}
    restarted = [it for it, now in positions.items() if earlier.get(it, now).buffer_id != now.buffer_id]
    found = list(chain.from_iterable(excerpt.entries for excerpt in excerpts.values()))
    entries = newest(found, request.query.limit)
    cut = 0 if request.after is None else len(found) - len(entries)
    missed = cut + sum(excerpt.missed for excerpt in excerpts.values())
    return LogPage(entries, positions, missed, restarted, dict(problems))
