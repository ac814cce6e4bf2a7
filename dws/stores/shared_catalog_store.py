"""The catalog of one of several balancers (interface.py's SharedCatalogStore): what their log says, on LMDB.

What lives here: taking in entries of the log, and copies of a catalog for another balancer. What must not:
which entries there are (dws/balancer/succession.py).

A copy takes the place of the catalog by one rename. The one before is kept as CATALOG_NAME.replaced, until
the next.
"""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from dws.errors import Refused
from dws.messages import encode
from dws.stores.catalog_rebuild import put_in_place
from dws.stores.catalog_store import Decided, LmdbCatalogStore
from dws.stores.catalog_tables import (
    POSITION,
    SHARED_FORMAT,
    Fixed,
    RandomBytes,
    head_of,
    last_nonce,
    read_fixed,
    write_start,
)
from dws.stores.interface import CatalogHead, Position, RememberedBatch, Step
from dws.stores.store_directory import CATALOG_NAME, DirectoryLock, make_directory

_COPYING: Final = f"{CATALOG_NAME}.copying"
#: The catalog that another one took the place of.
REPLACED_NAME: Final = f"{CATALOG_NAME}.replaced"
#: A copy that is made for another balancer.
COPY_NAME: Final = "catalog-copy.mdb"

_decode_position = msgspec.msgpack.Decoder(Position).decode


class SharedLmdbCatalogStore(LmdbCatalogStore):
    """Opening it writes no start. `take_in` is for the writer's thread, as `commit`."""

    position: Position

    def _open_head(self, random_bytes: RandomBytes) -> CatalogHead:
        self._coming: dict[bytes, RememberedBatch] = {}
        with self._environment.begin() as txn:
            raw = txn.get(POSITION, db=self._tables.meta)
            self.position = Position() if raw is None else _decode_position(raw)
            last = read_fixed(txn, self._tables) or Fixed(SHARED_FORMAT, b"", 0, False)
            return head_of(txn, self._tables, last, last_nonce(txn, self._tables))

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        # First here: it goes when it is in the catalog.
        return self._coming.get(batch) or super().outcome(batch)

    def coming(self, steps: Sequence[Step]) -> None:
        """As the interface says. For the thread that asks for outcomes."""
        now = self._wall_clock()
        for step in steps:
            for decision in step.entry.decisions:
                if any(decision.batch):
                    self._coming[decision.batch] = RememberedBatch(decision.version, now + decision.keep_s)

    def take_in(self, steps: Sequence[Step]) -> None:
        """As the interface says. Raises what `commit` raises."""
        position = self.position
        for step in steps:
            expected = position.log, position.number + 1
            follows = not position.log or (step.position.log, step.position.number) == expected
            if not follows or step.entry.previous != position.digest:
                raise Refused(f"{self.path}: entry {step.position.number} does not follow {position.number}")
            position = step.position
        head = self.head
        with self._writing([decision for step in steps for decision in step.entry.decisions]) as txn:
            for step in steps:
                entry = step.entry
                if (entry.epoch, entry.nonce) != (head.epoch, head.nonce):
                    last = Fixed(SHARED_FORMAT, entry.cluster, entry.epoch, head.rebuilt)
                    write_start(txn, self._tables, last, entry.nonce)
                    head = head_of(txn, self._tables, last, entry.nonce)
                self._decide(txn, Decided(self._wall_clock(), entry.decisions))
            txn.put(POSITION, encode(position), db=self._tables.meta)
            last = read_fixed(txn, self._tables) or last
            head = head_of(txn, self._tables, last, head.nonce)
        self.position, self.head = position, head
        for step in steps:
            for decision in step.entry.decisions:
                self._coming.pop(decision.batch, None)

    def copy_to(self, target: Path) -> None:
        """All of it as it is at one moment, in one file. May take long; any thread."""
        self._environment.copy(str(target), compact=True)


def install_copy(path: Path, chunks: Iterable[bytes]) -> None:
    """Put another balancer's catalog in the place of the one in this directory, if there is one.

    Raises Refused if the directory is in use, OSError; and whatever `chunks` raises: then nothing has
    changed.
    """
    make_directory(path)
    lock = DirectoryLock(path)
    try:
        copying, current, replaced = path / _COPYING, path / CATALOG_NAME, path / REPLACED_NAME
        with copying.open("wb") as file:
            for chunk in chunks:
                file.write(chunk)
            file.flush()
            os.fsync(file.fileno())
        if current.exists():
            replaced.unlink(missing_ok=True)
            os.link(current, replaced)
        put_in_place(path, copying)
    finally:
        lock.close()
