"""Counts requests by API, operation and status, in memory that all workers of a process share.

Each worker writes only its own rows, so no lock is needed. A row holds its labels, so a worker can sum the
requests of an API that it has not loaded. A restarted worker continues its rows, so totals never decrease.
"""

import mmap
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple

#: The upper bounds of the duration histogram. A large upload or download can take minutes.
DURATION_BOUNDS_S: Final = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 300.0)

#: A row has its labels as text, followed by doubles: these three sums and the histogram's buckets.
_SECONDS: Final = 0
_RECEIVED: Final = 1
_SENT: Final = 2
_BUCKETS: Final = 3
_LABELS_BYTES: Final = 80
_ROW_BYTES: Final = _LABELS_BYTES + 8 * (_BUCKETS + len(DURATION_BOUNDS_S) + 1)
#: Enough for every operation with every status that dws sends. Unused rows take no memory.
_ROWS_MAX: Final = 8192
WORKER_BYTES: Final = _ROWS_MAX * _ROW_BYTES


class Labels(NamedTuple):
    """The kind of a request. No label may come from the request's text, because rows are limited."""

    api: str
    operation: str
    status: int


class Row(NamedTuple):
    """One worker's totals for one kind of request. `buckets` has the number of requests by duration."""

    labels: Labels
    buckets: list[float]
    total_s: float
    received_bytes: float
    sent_bytes: float


class RequestCounts:
    """The counts of all workers. `table` is shared memory with WORKER_BYTES for each worker."""

    def __init__(self, table: memoryview | None = None, worker: int = 0) -> None:
        self._table = table or memoryview(mmap.mmap(-1, WORKER_BYTES))
        self._start = worker * WORKER_BYTES
        self._own = dict(self._rows_from(self._start))

    def add(self, labels: Labels, seconds: float, received_bytes: int, sent_bytes: int) -> None:
        values = self._own.get(labels) or self._new_row(labels)
        values[_SECONDS] += seconds
        values[_RECEIVED] += received_bytes
        values[_SENT] += sent_bytes
        values[_BUCKETS + bisect_left(DURATION_BOUNDS_S, seconds)] += 1.0

    def rows(self) -> Iterator[Row]:
        for start in range(0, len(self._table), WORKER_BYTES):
            for labels, values in self._rows_from(start):
                yield Row(labels, list(values[_BUCKETS:]), values[_SECONDS], values[_RECEIVED], values[_SENT])

    def _new_row(self, labels: Labels) -> "memoryview[float]":
        assert len(self._own) < _ROWS_MAX
        at = self._start + len(self._own) * _ROW_BYTES
        self._table[at : at + _LABELS_BYTES] = "\t".join(map(str, labels)).encode().ljust(_LABELS_BYTES)
        values = self._own[labels] = self._values_at(at)
        return values

    def _rows_from(self, start: int) -> Iterator[tuple[Labels, "memoryview[float]"]]:
        for at in range(start, start + WORKER_BYTES, _ROW_BYTES):
            # The labels are written first, so they are complete once the row has counted a request.
            if not any(values := self._values_at(at)):
                return
            api, operation, status = str(self._table[at : at + _LABELS_BYTES], "ascii").split("\t")
            yield Labels(api, operation, int(status)), values

    def _values_at(self, at: int) -> "memoryview[float]":
        return self._table[at + _LABELS_BYTES : at + _ROW_BYTES].cast("d")
