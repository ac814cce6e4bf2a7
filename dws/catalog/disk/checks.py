"""Full checks of a catalog and its archive, which may run beside its writer, and the repair of a catalog."""

import errno
import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import (
    FORMAT,
    ROWS,
    CatalogFile,
    open_for_reading,
    preload,
    remove_file,
    stored_format,
)
from dws.catalog.disk.catalog_rebuild import replace_catalog
from dws.catalog.disk.findings import damage_in
from dws.catalog.disk.header import Header
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.disk.replay import catch_up
from dws.catalog.disk.snapshot import read_snapshot, unpack_snapshot, write_catalog, write_snapshot
from dws.catalog.layout import HEADER
from dws.catalog.tables import DamagedCatalog, MemoryRows, Overlay
from dws.errors import DwsError, Full, IntegrityError
from dws.protocol.limits import MIB
from dws.runtime.files.checked_files import evict_from_cache, exists
from dws.runtime.files.store_directory import CATALOG_NAME, DirectoryLock, free_disk_bytes, installation_lock
from dws.runtime.isolation import IsolatedProcess
from dws.stores.lmdb_space import is_out_of_space, used_bytes

#: A catalog up to this size is checked in full before it is used, which takes a fraction of a second.
_SMALL_BYTES: Final = 16 * MIB


def is_small(environment: lmdb.Environment) -> bool:
    return used_bytes(environment) <= _SMALL_BYTES


def check_at_start(directory: Path, *, is_full: bool = False) -> None:
    """Check the catalog, if there is one. Without `is_full`, only the header of a large one is checked."""
    file = directory / CATALOG_NAME
    if exists(file) and file.stat().st_size:
        with open_for_reading(file) as environment:
            if (found := stored_format(environment)) == FORMAT:
                with environment.begin(db=environment.open_db(ROWS, create=False)) as txn:
                    rows = LmdbRows(txn)
                    rows.verify_header()
                    if is_full or is_small(environment):
                        preload(environment)
                        deque(rows.verified(), 0)
        if found is not None:
            return
    if exists(Archive(directory).snapshot):
        raise DamagedCatalog(f"{CATALOG_NAME} is missing or empty")


@contextmanager
def all_rows(directory: Path, *, is_in_use: bool = False) -> Iterator[tuple[lmdb.Environment, LmdbRows]]:
    """Open a catalog for a full scan. This process must not have it open already."""
    if not exists(file := directory / CATALOG_NAME) or not file.stat().st_size:
        raise DamagedCatalog(f"{CATALOG_NAME} is missing or empty")
    with open_for_reading(file, is_in_use=is_in_use) as environment:
        if stored_format(environment) != FORMAT:
            raise DamagedCatalog(f"{CATALOG_NAME} does not have format {FORMAT}")
        preload(environment)
        with environment.begin(db=environment.open_db(ROWS, create=False)) as txn:
            yield environment, LmdbRows(txn)


def check_catalog(directory: Path, *, renews_archive: bool = False) -> None:
    """Verify every row and sum, or raise an error that `damage_in` recognizes."""
    with (
        installation_lock(directory, is_reader=True),
        all_rows(directory, is_in_use=True) as (environment, rows),
    ):
        has_space = partial(_has_space, environment, used_bytes(environment))
        if renews_archive:
            renew_snapshot(directory, rows, has_space)
        elif not all(has_space() for _ in rows.verified()):
            raise Full("the disk is too full to check the catalog while it changes")


def _has_space(environment: lmdb.Environment, began_bytes: int) -> bool:
    """Return False if a scan must end to leave space for writes. LMDB reuses no blocks during a scan."""
    grown_bytes = used_bytes(environment) - began_bytes
    return grown_bytes <= MIB + free_disk_bytes(Path(environment.path()))


def renew_snapshot(directory: Path, rows: LmdbRows, is_wanted: Callable[[], bool] = lambda: True) -> None:
    """Verify the rows, and make them the archive's snapshot. After an error, the old snapshot stays."""
    archive = Archive(directory)
    try:
        write_snapshot(rows, archive.new_snapshot, is_wanted)
        # The archive may have been deleted meanwhile, because the disk was full.
        if position := Header(Overlay(rows)).fields.archive:
            archive.adopt_snapshot(position)
    finally:
        archive.new_snapshot.unlink(missing_ok=True)


def archive_problem(directory: Path) -> str:
    """Return why the archive on the disk could not restore the catalog, or ""."""
    archive = Archive(directory)
    try:
        for file in (archive.snapshot, *map(archive.log_file, archive.log_numbers())):
            evict_from_cache(file)
        header = MemoryRows(row for row in read_snapshot(archive.snapshot) if row[0].startswith(HEADER))
        archive.verify_log(Header(Overlay(header)).fields.archive)
    except IntegrityError as error:
        return str(error)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return f"{error.filename or archive.path} cannot be read ({error.strerror})"
    return ""


_log = logging.getLogger("dws.balancer")

_REPAIRING: Final = f"{CATALOG_NAME}.repairing"


def restore_archive(directory: Path, target: Path) -> None:
    """Write a new catalog file from a balancer's archive, or raise IntegrityError. `directory` is only read.

    Like the original, the file lacks the decisions that `journaled_groups` returns.
    """
    if problem := archive_problem(directory):
        raise IntegrityError(problem)
    unpack_snapshot(Archive(directory).snapshot, target)
    with closing(CatalogFile(target)) as file:
        catch_up(file, directory)


def repair_from_archive(directory: Path) -> bool:
    """Return False if there is no usable archive. Raises Full, or Refused if the directory is in use."""
    return Archive(directory).snapshot.exists() and _replace(directory, restore_archive)


def repair_from_rows(directory: Path) -> bool:
    """Move the rows to a new file, if the damage is only in LMDB's own structures. Otherwise return False."""
    with closing(IsolatedProcess()) as child:
        return _replace(directory, lambda source, target: child.call(_rewrite, source, target))


def _rewrite(directory: Path, target: Path) -> None:
    with all_rows(directory) as (_, rows):
        write_catalog((row for batch in rows.verified() for row in batch), target)
    with closing(CatalogFile(target)) as file:
        catch_up(file, directory)


def _replace(directory: Path, write: Callable[[Path, Path], None]) -> bool:
    with closing(DirectoryLock(directory)):
        remove_file(target := directory / _REPAIRING)
        try:
            write(directory, target)
            replace_catalog(directory, target)
        except (DwsError, OSError, lmdb.Error) as error:
            if is_out_of_space(error, directory):
                raise Full(f"{directory}: not enough space to repair the catalog; free some space") from error
            if not (isinstance(error, IntegrityError) or damage_in(error)):
                raise
            _log.warning("cannot repair the catalog from the files in %s: %s", directory, error)
            return False
        finally:
            remove_file(target)
    return True
