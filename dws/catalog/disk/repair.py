"""Replaces a damaged catalog by an exact one, from the files in its own directory."""

import logging
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import CatalogFile, remove_file
from dws.catalog.disk.catalog_rebuild import replace_catalog
from dws.catalog.disk.checks import all_rows, archive_problem
from dws.catalog.disk.findings import damage_in
from dws.catalog.disk.replay import catch_up
from dws.catalog.disk.snapshot import unpack_snapshot, write_catalog
from dws.errors import DwsError, Full, IntegrityError
from dws.runtime.files.store_directory import CATALOG_NAME, DirectoryLock
from dws.runtime.isolation import IsolatedProcess
from dws.stores.lmdb_space import is_out_of_space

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
