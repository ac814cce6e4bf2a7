"""The page versions that a rebuild has read from the web servers, in the order of their names."""

from collections.abc import Container, Iterable, Iterator
from typing import Final, Protocol

from dws.catalog.layout import number_key
from dws.catalog.tables import Row
from dws.protocol.messages import Record, decode_record, encode
from dws.protocol.names import MASK_64

_COPIES_MAX: Final = 255


class RowSorter(Protocol):
    """Collects rows in any order, and iterates over them in the order of their keys."""

    def extend(self, rows: Iterable[Row], /) -> None: ...

    def __iter__(self) -> Iterator[Row]: ...


class MemorySorter(list[Row]):
    def __iter__(self) -> Iterator[Row]:
        self.sort()
        return super().__iter__()


class FoundVersions:
    """Records from numbered readings of page lists. Only at the end is it known which ones are complete."""

    def __init__(self, sorter: RowSorter) -> None:
        self._sorter = sorter
        self.count = 0

    def add(self, reading: int, records: list[Record]) -> None:
        self.count += len(records)
        self._sorter.extend((_key(record) + number_key(reading), encode(record)) for record in records)

    def versions(self, readings: Container[int]) -> Iterator[tuple[Record, bool]]:
        """Yield each version in these readings once, and whether it is the highest version of its page."""
        last = ("", 0)
        for key, raw in self._sorter:
            if int.from_bytes(key[-8:]) in readings:
                record = decode_record(raw)
                if (record.name, record.version) != last:
                    yield record, record.name != last[0]
                last = record.name, record.version


def _key(record: Record) -> bytes:
    # A server of an earlier release records no `copies`, so a record that has the value comes first.
    return b"%b\0%b%c" % (
        record.name.encode(),
        number_key(MASK_64 - record.version),
        _COPIES_MAX - record.copies,
    )
