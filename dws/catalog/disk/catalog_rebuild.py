"""Rebuild a balancer's catalog (its page metadata) from the pages that the web servers hold.

The rebuild locks the catalog's directory, so that no balancer can use it, and writes a new catalog file. One
rename replaces the old file, so a crash leaves either the old catalog or the new one.
"""

import itertools
import os
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import lmdb
from msgspec.structs import replace

from dws.catalog.disk import freshness
from dws.catalog.disk.archive import Archive
from dws.catalog.disk.building import build_catalog
from dws.catalog.disk.catalog_file import MAP_BYTES, remove_file
from dws.catalog.disk.findings import clear_findings
from dws.catalog.disk.header import Header, RandomBytes, new_nonce
from dws.errors import Full
from dws.protocol.messages import Record
from dws.protocol.temporary_pages import expiry_after_rebuild
from dws.runtime.files.store_directory import (
    CATALOG_NAME,
    DirectoryLock,
    installation_lock,
    make_directory,
    sync_directory,
)
from dws.stores.interface import CatalogEntry, KnownServer, RebuildState, StoredRevision
from dws.stores.lmdb_space import is_out_of_space

_REBUILDING: Final = f"{CATALOG_NAME}.rebuilding"


def write_rebuilt(
    path: Path,
    cluster: bytes,
    epoch: int,
    servers: Iterable[KnownServer],
    records: Iterable[Record],
    random_bytes: RandomBytes = os.urandom,
    *,
    decision: int = 0,
    starts: Iterable[tuple[int, int]] = (),
    history: Iterable[StoredRevision] = (),
    state: RebuildState | None = None,
    map_bytes: int = MAP_BYTES,
) -> Path | None:
    """Write a new catalog into the directory `path`. Return the path of the old catalog's backup, if any.

    Raises Refused if the directory is in use, or Full. After any error the old catalog is unchanged.
    """

    def fill_header(header: Header) -> None:
        # Opening the catalog later increments this epoch.
        header.start(cluster, epoch, new_nonce(random_bytes))
        header.put_rebuild_state(state)
        # A web server rejects a catalog that lacks the last decision number or balancer start (epoch, nonce)
        # that it has seen, so store the ones that the servers reported.
        header.fields.rebuilt, header.fields.decision = True, decision
        for start in starts:
            header.put_start(*start)
        for server in servers:
            header.put_server(server)

    current = (replace(each, expires=expiry_after_rebuild(each)) for each in records)
    make_directory(path)
    with ExitStack() as undo:
        undo.callback(DirectoryLock(path).close)
        clear_rebuilding(path)
        undo.callback(clear_rebuilding, path)
        try:
            entries: Iterable[CatalogEntry] = itertools.chain(current, history)
            build_catalog(path / _REBUILDING, map_bytes, entries, fill_header, "writing the rebuilt catalog")
        except (OSError, lmdb.Error) as error:
            if is_out_of_space(error, path):
                raise Full(f"{path}: not enough space to rebuild the catalog: {error}") from error
            raise
        return _swap(path)


def _swap(path: Path) -> Path | None:
    """Keep the old catalog under a backup name and install the rebuilt one. Return the backup's path."""
    current, kept = path / CATALOG_NAME, None
    if current.exists():
        numbers = itertools.count(1)
        kept = next(
            name for n in numbers if not (name := path / f"{CATALOG_NAME}.before-rebuild-{n}").exists()
        )
        os.link(current, kept)
    install_catalog(path, path / _REBUILDING)
    return kept


def install_catalog(path: Path, made: Path) -> None:
    """Replace the directory's catalog by one with other content, which is not known to be current."""
    freshness.revoke(path)
    Archive(path).discard()
    replace_catalog(path, made)


def replace_catalog(path: Path, made: Path) -> None:
    """Rename a complete, synced catalog file over the directory's catalog, which must not be open."""
    with ExitStack() as stack:
        if (path / CATALOG_NAME).exists():
            # Freeing a large file takes long. While it is open, that happens only after readers are let in.
            stack.enter_context((path / CATALOG_NAME).open("rb"))
        stack.enter_context(installation_lock(path))
        # The lock file belongs to the old catalog. LMDB creates a new one.
        (path / f"{CATALOG_NAME}-lock").unlink(missing_ok=True)
        made.rename(path / CATALOG_NAME)
    sync_directory(path)
    clear_findings(path)


def clear_rebuilding(path: Path) -> None:
    """Clean up after an interrupted catalog rebuild: delete the unfinished new catalog, and any backup that
    is still just a hard link to the current catalog."""
    for kept in path.glob(f"{CATALOG_NAME}.before-rebuild-*"):
        if (path / CATALOG_NAME).exists() and kept.samefile(path / CATALOG_NAME):
            kept.unlink()
    remove_file(path / _REBUILDING)
