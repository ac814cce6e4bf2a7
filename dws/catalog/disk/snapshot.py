"""Snapshots: all rows of a catalog at one decision, as a stream with checksums.

After SIGNATURE come the records of checked_records.py. Each has a msgpack list of rows, in the order of their
keys. An empty list ends the stream, so a truncated one is never taken for a smaller catalog.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from dws.catalog.disk.building import logged
from dws.catalog.disk.catalog_file import CatalogFile, FileView
from dws.catalog.disk.checked_records import checked_record, read_checked
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.tables import Row, ScratchTables
from dws.errors import IntegrityError, TimedOut
from dws.protocol.messages import encode
from dws.runtime.files.store_directory import sync_file

SIGNATURE: Final = b"dws catalog snapshot 5\n"
_LMDB_MAGIC: Final = (0xBEEFC0DE).to_bytes(4, sys.byteorder)

_decode_rows = msgspec.msgpack.Decoder(list[Row]).decode


def snapshot_of(rows: LmdbRows) -> Iterator[bytes]:
    """Yield the parts of a snapshot. Raise DamagedCatalog before the last one if a row is bad or missing."""
    yield SIGNATURE
    for number, batch in enumerate(chain(rows.verified(), [[]]), 1):
        yield checked_record(SIGNATURE, number, encode(batch))


def write_snapshot(rows: LmdbRows, target: Path, is_wanted: Callable[[], bool] = lambda: True) -> None:
    """Write and sync a snapshot. Raises DamagedCatalog, or TimedOut once `is_wanted` returns False."""
    with target.open("wb") as file:
        for part in snapshot_of(rows):
            if not is_wanted():
                raise TimedOut("the snapshot was cancelled")
            file.write(part)
        file.flush()
        sync_file(file.fileno(), target)


def is_snapshot(file: Path) -> bool:
    """Return False for an LMDB file. Anything else is a snapshot, though it may be a damaged one."""
    return _LMDB_MAGIC not in _start_of(file)


def _start_of(file: Path) -> bytes:
    with file.open("rb") as opened:
        return opened.read(len(SIGNATURE))


def read_snapshot(file: Path) -> Iterator[Row]:
    """Yield the rows of a snapshot. Raises IntegrityError where it is damaged or truncated."""
    records = read_checked(file, SIGNATURE, 0, len(SIGNATURE)) if _start_of(file) == SIGNATURE else ()
    for payload, _ in records:
        if not (rows := _decode_rows(payload)):
            return
        yield from rows
    raise IntegrityError(f"the catalog snapshot {file} is damaged or incomplete")


def unpack_snapshot(file: Path, target: Path) -> None:
    """Write a new, synced catalog file with the rows of a snapshot."""
    write_catalog(read_snapshot(file), target)


def write_catalog(rows: Iterable[Row], target: Path) -> None:
    with closing(CatalogFile(target)) as catalog_file:
        tables = ScratchTables(FileView(catalog_file))
        for key, value in logged(rows, 0, "writing the catalog"):
            tables.put(key, value)
        tables.write_all()
