"""Migrates a catalog of an earlier format.

The new file is written beside the old one, and one rename replaces it. A migration that is killed therefore
starts again. Until the rename, the host's gateway serves public sites from the old file.
"""

import logging
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import lmdb

from dws.errors import Full
from dws.protocol.limits import MIB
from dws.stores.catalog import freshness
from dws.stores.catalog.building import build_catalog
from dws.stores.catalog.catalog_file import EARLIER_FORMATS, FORMAT, open_file, remove_file, stored_format
from dws.stores.catalog.catalog_rebuild import replace_catalog
from dws.stores.catalog.earlier_formats import EarlierCatalog
from dws.stores.preallocation import is_out_of_space
from dws.stores.store_directory import CATALOG_NAME, free_disk_bytes

_log = logging.getLogger("dws.balancer")

_MIGRATING: Final = f"{CATALOG_NAME}.migrating"
#: The files in which earlier releases saved the locations.
_OBSOLETE: Final = ("replica-map", "replica-map.rewriting")
#: The new file and the sorted runs take up to this multiple of the old file's data.
_SPACE_FACTOR: Final = 4


def migrate(directory: Path, map_bytes: int) -> None:
    """Bring the catalog in a locked directory to the current format. After Full, it has its old format."""
    remove_file(new_file := directory / _MIGRATING)
    with ExitStack() as cleanup:
        environment = cleanup.enter_context(open_file(directory / CATALOG_NAME, map_bytes))
        if (found := stored_format(environment)) not in EARLIER_FORMATS:
            return
        cleanup.callback(remove_file, new_file)
        old = EarlierCatalog(environment)
        row_count, size_bytes = old.size()
        needed_bytes = _SPACE_FACTOR * size_bytes + MIB
        try:
            _offer_to_gateway(directory, old)
            if free_disk_bytes(directory) < needed_bytes:
                raise _no_space(directory, needed_bytes)
            _log.info("migrating the catalog from format %s to format %d", found, FORMAT)
            build_catalog(
                new_file, map_bytes, old.entries(), old.copy_header, "migrating the catalog", row_count
            )
        except (OSError, lmdb.Error) as error:
            if is_out_of_space(error, directory):
                raise _no_space(directory, needed_bytes) from error
            raise
        environment.close()
        for name in _OBSOLETE:
            (directory / name).unlink(missing_ok=True)
        replace_catalog(directory, new_file)
    _log.info("the catalog is migrated; the web servers now report their pages once")


def _offer_to_gateway(directory: Path, old: EarlierCatalog) -> None:
    """Make a catalog from before 0.6.0 usable as the last known state."""
    if not old.has_settings_index:
        old.index_settings()
        # A single balancer's catalog has every acknowledged change.
        if not old.is_shared and not (directory / freshness.CONFIRMED_NAME).exists():
            freshness.confirm(directory)


def _no_space(directory: Path, needed_bytes: int) -> Full:
    return Full(
        f"{directory}: migrating the catalog needs {needed_bytes // MIB + 1:,} MiB of free disk space, but"
        f" {free_disk_bytes(directory) // MIB:,} MiB are free. The catalog is unchanged; free some space, or"
        " enlarge the disk"
    )
