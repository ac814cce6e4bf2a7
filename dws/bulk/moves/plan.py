"""The files of one move, and the batches in which they get their new names."""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from typing import NamedTuple

from dws.access.exposure import guarded_prefix
from dws.bulk.moves.rules import Move
from dws.primitives.packed_list import PackedList
from dws.protocol.messages import Record
from dws.protocol.urls import uncompressed
from dws.sdk.batching import grouped_by_size


class MovedFile(NamedTuple):
    """A version to move, and the version that its new name must have until then."""

    record: Record
    condition: int

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def size(self) -> int:
        return self.record.size


class Plan:
    """The files of a move. `guards` has those that protect others, and `batches` yields the rest."""

    def __init__(self, move: Move) -> None:
        self.move = move
        self.count = 0
        self.size_bytes = 0
        self.guards: list[MovedFile] = []
        self._compressed: PackedList[MovedFile] = PackedList(list[MovedFile])
        self._others: PackedList[MovedFile] = PackedList(list[MovedFile])

    def add(self, file: MovedFile) -> None:
        name = file.name
        self.count += 1
        self.size_bytes += file.size
        if guarded_prefix(name) or guarded_prefix(self.move.new_name(name)):
            self.guards.append(file)
        else:
            (self._others if uncompressed(name) == name else self._compressed).append(file)

    def __iter__(self) -> Iterator[MovedFile]:
        return chain(self.guards, self._compressed, self._others)

    def batches(self) -> Iterator[list[MovedFile]]:
        # An outdated `app.js.gz` would be served again unless its version stays older than that of `app.js`.
        return chain(batches_of(self._compressed), batches_of(self._others))

    def peak_bytes(self) -> int:
        """Return the largest size of the files that exist under both names at one time."""
        return size_of(self.guards) + max(map(size_of, self.batches()), default=0)


def batches_of(files: Iterable[MovedFile]) -> Iterator[list[MovedFile]]:
    """Split files into batches with one replica count each.

    A large file is a batch of its own, so that it is placed on the servers that can link it.
    """
    for _, alike in groupby(files, lambda file: file.record.copies):
        yield from grouped_by_size(alike)


def size_of(files: Iterable[MovedFile]) -> int:
    return sum(file.size for file in files)
