"""Loads the file slices that one request will read into the page cache. The methods wait for the disk.

Errors are only logged, because the read that follows finds a moved page, or reports the damage.
"""

import logging
import mmap
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dws.stores.disk import page_cache

_log = logging.getLogger("dws.store")

#: The bytes of a file, as (path, start, end).
Slice = tuple[Path, int, int]


class ColdRange(NamedTuple):
    descriptor: int
    start: int
    end: int


class ColdSlices:
    """The parts of some file slices that are not in the page cache. Their files stay open until `close`."""

    def __init__(self, slices: Iterable[Slice]) -> None:
        self.ranges: list[ColdRange] = []
        self._descriptors: dict[Path, int] = {}
        for path, start, end in _merged(slices):
            with _logging_errors():
                if (descriptor := self._descriptors.get(path)) is None:
                    descriptor = self._descriptors[path] = page_cache.open_without_read_ahead(path)
                cold = page_cache.cold_ranges(descriptor, start, end)
                self.ranges += [ColdRange(descriptor, *each) for each in cold]

    def steps(self, max_bytes: int, max_ranges: int) -> Iterator[list[ColdRange]]:
        """Divide the cold ranges into groups within these limits. `max_bytes` must be whole blocks."""
        step: list[ColdRange] = []
        step_bytes = 0
        for descriptor, start, end in self.ranges:
            for first in range(start, end, max_bytes):
                size_bytes = min(max_bytes, end - first)
                if step_bytes + size_bytes > max_bytes or len(step) == max_ranges:
                    yield step
                    step, step_bytes = [], 0
                step.append(ColdRange(descriptor, first, first + size_bytes))
                step_bytes += size_bytes
        if step:
            yield step

    def evict(self) -> None:
        """Remove what was cold from the page cache again."""
        with _logging_errors():
            for each in self.ranges:
                page_cache.evict(*each)

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def load(ranges: Sequence[ColdRange], on_progress: Callable[[], None]) -> None:
    """Load all ranges in parallel, and call `on_progress` as each one arrives."""
    with _logging_errors():
        for each in ranges:
            page_cache.begin_loading(*each)
        for each in ranges:
            page_cache.wait_until_loaded(*each)
            on_progress()


def _merged(slices: Iterable[Slice]) -> list[Slice]:
    """Join the slices that are less than a block apart, so that tiny pages share their system calls."""
    merged: list[Slice] = []
    for path, start, end in sorted(slices):
        if merged and merged[-1][0] == path and start < merged[-1][2] + mmap.PAGESIZE:
            merged[-1] = path, merged[-1][1], max(merged[-1][2], end)
        elif start < end:
            merged.append((path, start, end))
    return merged


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _log.debug("cannot load a page into the page cache: %s", error)
