"""Sorts more rows than fit in memory, by merging sorted runs from a temporary file."""

import os
from collections.abc import Iterable, Iterator
from heapq import merge
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

import msgspec

from dws.balancer.metadata.tables import Row
from dws.primitives.grouping import grouped
from dws.protocol.limits import MIB
from dws.protocol.messages import encode

_RUN_BYTES: Final = 16 * MIB
#: The memory of a row's Python objects, without their content.
_OBJECTS_BYTES: Final = 140
#: A merge keeps one block of each run in memory.
_BLOCK_ROWS: Final = 64
_RUNS_MAX: Final = 512

_decode_block = msgspec.msgpack.Decoder(list[Row]).decode


class DiskSorter:
    """A RowSorter whose file is in `directory`. The file has no name, so a killed process leaves nothing."""

    def __init__(self, directory: Path) -> None:
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115
        self._runs: list[tuple[int, int]] = []
        self._rows: list[Row] = []
        self._size_bytes = 0
        self.count = 0

    def extend(self, rows: Iterable[Row], /) -> None:
        for row in rows:
            self._rows.append(row)
            self.count += 1
            self._size_bytes += _OBJECTS_BYTES + len(row[0]) + len(row[1])
            if self._size_bytes >= _RUN_BYTES:
                self._end_run()

    def __iter__(self) -> Iterator[Row]:
        self._end_run()
        while len(self._runs) > _RUNS_MAX:
            first, self._runs = self._runs[:_RUNS_MAX], self._runs[_RUNS_MAX:]
            self._write(merge(*map(self._read, first)))
        return iter(merge(*map(self._read, self._runs)))

    def close(self) -> None:
        self._file.close()

    def _end_run(self) -> None:
        if self._rows:
            self._write(sorted(self._rows))
        self._rows, self._size_bytes = [], 0

    def _write(self, rows: Iterable[Row]) -> None:
        start = self._file.tell()
        for block in map(encode, grouped(rows, _BLOCK_ROWS)):
            self._file.write(len(block).to_bytes(4) + block)
        self._file.flush()
        self._runs.append((start, self._file.tell()))

    def _read(self, run: tuple[int, int]) -> Iterator[Row]:
        offset, end = run
        while offset < end:
            size_bytes = int.from_bytes(os.pread(self._file.fileno(), 4, offset))
            yield from _decode_block(os.pread(self._file.fileno(), size_bytes, offset + 4))
            offset += 4 + size_bytes
