"""The catalog's LMDB file, and its format number.

The database `rows` has the tables (dws/catalog/layout.py). The database `meta` has only the format
and the oldest release that reads it, under the keys at which every release looks for them.
"""

import errno
import resource
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from msgspec import Struct

from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.tables import Changes, DamagedCatalog
from dws.protocol.limits import GIB, MIB
from dws.protocol.messages import encode
from dws.runtime.files.store_directory import (
    CATALOG_NAME,
    READ_SINCE,
    free_dead_readers,
    lock_file_of,
    move_lock_to_disk,
    open_environment,
    open_read_only,
    wrong_format,
)
from dws.stores.lmdb_space import used_bytes

FORMAT: Final = 5
FORMAT_SINCE: Final = b"0.7.0"
#: The formats that are migrated when the catalog is opened.
EARLIER_FORMATS: Final = (1, 2, 3, 4)
#: The LMDB map size, which limits the file. Beyond it, commits fail with Full.
MAP_BYTES: Final = 64 * GIB
#: Enough for the databases of any format.
DATABASES: Final = 8
ROWS: Final = b"rows"
OUTDATED: Final = "the catalog's file lacks its latest changes"
UNREADABLE: Final = "the disk cannot read a block of the catalog"
_PRELOAD_MAX_BYTES: Final = 512 * MIB


class _Format(Struct):
    format: int


def stored_format(environment: lmdb.Environment) -> int | None:
    """Return the format of a catalog file, or None if it is empty. Raises Refused if it is unknown."""
    try:
        meta = environment.open_db(b"meta", create=False)
    except lmdb.NotFoundError:
        return None
    with environment.begin(db=meta) as txn:
        return format_in(txn.get, environment.path())


def format_in(meta: Callable[[bytes], bytes | None], file: str) -> int | None:
    """Like `stored_format`, given a function that reads a row of the database `meta`."""
    head, since = meta(b"head"), meta(READ_SINCE)
    if since == FORMAT_SINCE and head != encode(_Format(FORMAT)):
        raise DamagedCatalog("the catalog's format number is damaged")
    found = None if head is None else msgspec.msgpack.decode(head, type=_Format).format
    if found not in (None, FORMAT, *EARLIER_FORMATS):
        raise wrong_format(file, "catalog", str(found), str(FORMAT), since)
    return found


def open_file(file: Path, map_bytes: int) -> lmdb.Environment:
    # The kernel's read-ahead would fill the page cache with unrelated parts of the tree.
    return open_environment(file, map_bytes=map_bytes, databases=DATABASES, readahead=False)


def open_for_reading(file: Path, *, is_in_use: bool = False) -> lmdb.Environment:
    """Open a file read-only. Pass `is_in_use` if another process may be writing it."""
    try:
        return open_read_only(file, is_in_use=is_in_use)
    except lmdb.MemoryError as error:
        if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
            raise
        raise DamagedCatalog(f"the header of {file.name} has an impossible size") from error


def preload(environment: lmdb.Environment) -> None:
    """Read the start of a file in sequence, before a full scan. The scan itself waits for each disk page."""
    with Path(environment.path()).open("rb", buffering=0) as file:
        for _ in range(min(used_bytes(environment), _PRELOAD_MAX_BYTES) // MIB):
            try:
                file.read(MIB)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise DamagedCatalog(UNREADABLE) from error


def remove_file(file: Path) -> None:
    file.unlink(missing_ok=True)
    lock_file_of(file).unlink(missing_ok=True)


class CatalogFile:
    """Opens or creates a file of the current format. Any thread may read, and one at a time may write."""

    def __init__(self, file: Path, map_bytes: int = MAP_BYTES) -> None:
        self._path = file
        self.environment = open_file(file, map_bytes)
        self._last_sums: dict[int, int] | None = None
        try:
            if stored_format(self.environment) is None:
                with self.environment.begin(write=True) as txn:
                    self.environment.open_db(ROWS, txn=txn)
                    meta = self.environment.open_db(b"meta", txn=txn)
                    txn.put(b"head", encode(_Format(FORMAT)), db=meta)
                    txn.put(READ_SINCE, FORMAT_SINCE, db=meta)
            self.adopt(self.environment)
        except BaseException:
            self.close()
            raise

    def adopt(self, environment: lmdb.Environment) -> None:
        """Begin all later transactions in this file, which has the same rows."""
        self.environment = environment
        # One attribute, so that no reader mixes two files: the file, its rows and its last transaction.
        self._current = environment, environment.open_db(ROWS, create=False), environment.info()["last_txnid"]

    def begin(self, *, write: bool = False) -> "lmdb.Transaction[bytes]":
        environment, database, last_id = self._current
        txn = environment.begin(db=database, write=write)
        # With a damaged lock file, LMDB would silently go back to the state before the last commit.
        if txn.id() != last_id + 1 if write else txn.id() < last_id:
            txn.abort()
            raise DamagedCatalog(OUTDATED)
        return txn

    @contextmanager
    def rows(self, *, write: bool = False) -> Iterator[LmdbRows]:
        if write:
            free_dead_readers(self.environment)
        with self.begin(write=write) as txn, closing(LmdbRows(txn)) as rows:
            # An outdated root block leads to an earlier state, whose rows match its own sums.
            if write and self._last_sums not in (None, rows.sums()):
                raise DamagedCatalog(OUTDATED)
            yield rows
            if not write:
                return
            sums = rows.sums()
        self._current, self._last_sums = (*self._current[:2], self.environment.info()["last_txnid"]), sums

    def close(self) -> None:
        self.environment.close()
        if self._path.name == CATALOG_NAME:
            move_lock_to_disk(self._path)


class FileView(LmdbRows):
    """One thread's lasting view of a file. Renew it after writes, or LMDB cannot reuse the freed space."""

    def __init__(self, file: CatalogFile) -> None:
        super().__init__(file.begin())
        self._file = file

    def renew(self) -> None:
        self.txn.abort()
        self.use(self._file.begin())

    def write(self, changes: Changes) -> None:
        with self._file.rows(write=True) as rows:
            rows.write(changes)
        self.renew()
