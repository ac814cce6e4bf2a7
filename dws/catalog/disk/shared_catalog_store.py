"""A balancer's local catalog in HA mode: an LMDB replica of the log that the balancers share in etcd.

A catalog copied from another balancer is installed by one rename. The previous catalog is kept as
catalog.mdb.replaced until the next copy arrives.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import remove_file
from dws.catalog.disk.catalog_rebuild import install_catalog
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.header import Header, RandomBytes
from dws.catalog.disk.replay import JOURNAL_NAME, DecisionGroup
from dws.catalog.disk.snapshot import is_snapshot, unpack_snapshot
from dws.errors import Full, Refused
from dws.runtime.files.store_directory import CATALOG_NAME, DirectoryLock, installation_lock, make_directory
from dws.stores.interface import CatalogHead, LogEntry, LogStep, Position, RememberedBatch
from dws.stores.lmdb_space import is_out_of_space

_COPYING: Final = f"{CATALOG_NAME}.copying"
_UNPACKING: Final = f"{CATALOG_NAME}.unpacking"
#: The previous catalog, after a copy replaced it.
REPLACED_NAME: Final = f"{CATALOG_NAME}.replaced"
#: A snapshot to be sent to another balancer.
COPY_NAME: Final = "catalog-copy.mdb"


class SharedLmdbCatalogStore(LmdbCatalogStore):
    """A balancer's LMDB catalog in HA mode, updated by the writer thread from the balancers' log in etcd.
    Opening it does not increment the epoch (leadership term); only a new leader does that."""

    position: Position

    def _open_head(self, random_bytes: RandomBytes) -> CatalogHead:
        self._unapplied: dict[bytes, RememberedBatch] = {}
        with self._reading() as header:
            self.position = header.fields.position or Position()
            return header.head()

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        # Check unapplied entries first: a batch leaves that map only after it is in LMDB.
        return self._unapplied.get(batch) or super().outcome(batch)

    def coming(self, steps: Sequence[LogStep]) -> None:
        """Remember the uploads that these etcd log entries commit, so that `outcome` reports them as
        committed even before the entries reach the local disk. Call this on the thread that reads the
        catalog."""
        now = self._wall_clock()
        for step in steps:
            for decision in step.entry.decisions:
                if any(decision.batch):
                    self._unapplied[decision.batch] = RememberedBatch(decision.version, now + decision.keep_s)

    def take_in(self, steps: Sequence[LogStep]) -> None:
        """Durably apply entries of the balancers' etcd log in order, all or none. Raises like `commit`."""
        position = self.position
        for step in steps:
            expected = position.log, position.number + 1
            follows = not position.log or (step.position.log, step.position.number) == expected
            if not follows or step.entry.previous != position.digest:
                number = step.position.number
                raise Refused(f"{self.path}: shared log entry {number} does not follow {position.number}")
            position = step.position
        with self._writing([decision for step in steps for decision in step.entry.decisions]) as header:
            head = self._apply_entries(header, [step.entry for step in steps])
            header.fields.position = position
        self.position, self.head = position, head
        for step in steps:
            for decision in step.entry.decisions:
                self._unapplied.pop(decision.batch, None)

    def _apply_entries(self, header: Header, entries: Sequence[LogEntry]) -> CatalogHead:
        """Apply log entries, and return the catalog's header after them."""
        # From now on, the other balancers have the second copy.
        self._archiving.discard()
        for entry in entries:
            if (entry.epoch, entry.nonce) != (header.fields.epoch, header.fields.nonce):
                header.start(entry.cluster, entry.epoch, entry.nonce)
            self._record(header, DecisionGroup(self._wall_clock(), entry.decisions))
        return header.head()


def install_copy(path: Path, chunks: Iterable[bytes]) -> None:
    """Install another balancer's catalog in the directory `path`, replacing any existing catalog.

    `chunks` are a snapshot or a catalog file. Raises Refused if the directory is in use, Full,
    IntegrityError, OSError, or any error from `chunks`. The old catalog then stays.
    """
    make_directory(path)
    with closing(DirectoryLock(path)), ExitStack() as cleanup:
        copying, current, replaced = path / _COPYING, path / CATALOG_NAME, path / REPLACED_NAME
        cleanup.callback(copying.unlink, missing_ok=True)
        with copying.open("wb") as file:
            for chunk in chunks:
                file.write(chunk)
            file.flush()
            os.fsync(file.fileno())
        if is_snapshot(copying):
            cleanup.callback(remove_file, path / _UNPACKING)
            copying = _unpacked(copying, path / _UNPACKING)
        if current.exists():
            replaced.unlink(missing_ok=True)
            os.link(current, replaced)
        install_catalog(path, copying)


def discard_catalog(path: Path) -> None:
    """Delete the catalog in the directory `path`. Raises Refused if the directory is in use."""
    with closing(DirectoryLock(path)), installation_lock(path):
        Archive(path).discard()
        for name in (REPLACED_NAME, JOURNAL_NAME, CATALOG_NAME):
            remove_file(path / name)


def _unpacked(snapshot: Path, target: Path) -> Path:
    remove_file(target)
    try:
        unpack_snapshot(snapshot, target)
    except lmdb.Error as error:
        if is_out_of_space(error, target.parent):
            raise Full(f"{target.parent}: not enough space for a copy of the catalog: {error}") from error
        raise
    return target
