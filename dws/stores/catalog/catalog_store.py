"""A balancer's catalog (its page metadata) on disk, implemented with LMDB and a write-ahead journal.

An LMDB commit writes about ten scattered disk pages and syncs twice. Catalog updates (decisions) are
therefore made durable in the journal first, and copied to LMDB in bulk: when the writer is idle, when the
journal is full, and on close. Opening the catalog after a crash replays the journal.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from msgspec import Struct

from dws.errors import Full, Refused, Stale
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import decode_record, encode
from dws.protocol.names import page_key
from dws.stores.atomic_files import retire
from dws.stores.catalog.catalog_history import apply_history, load_history
from dws.stores.catalog.catalog_rebuild import clear_rebuilding
from dws.stores.catalog.catalog_tables import (
    JOURNAL,
    JOURNAL_FORMAT,
    MAP_BYTES,
    POSITION,
    TIME,
    CatalogTables,
    RandomBytes,
    StoredHead,
    decision_number,
    forget_key,
    has_history,
    head_of,
    last_nonce,
    new_nonce,
    number_key,
    open_catalog,
    put_head,
    put_rebuild_state,
    put_records,
    put_server,
    read_rebuild_state,
    read_stored_head,
    standalone_head,
    start_key,
    write_start,
)
from dws.stores.catalog.journal import Journal, read
from dws.stores.catalog.rebuild_state import affects_state, state_after
from dws.stores.catalog.settings_index import ensure_index, update_index
from dws.stores.interface import CatalogEntry, CatalogHead, Decision, RememberedBatch
from dws.stores.preallocation import Preallocation, is_out_of_space
from dws.stores.store_directory import (
    CATALOG_NAME,
    STORE_NAME,
    DirectoryLock,
    SyncFailed,
    if_space,
    make_directory,
    refuse_foreign,
    sync_directory,
)

#: The maximum number of expired batch ids that a commit deletes per decision. Each decision adds one id.
FORGET_FACTOR: Final = 4
#: The file that holds decisions not yet checkpointed to LMDB.
JOURNAL_NAME: Final = "catalog.journal"
#: A larger commit bypasses the journal and gets its own LMDB transaction.
_JOURNAL_RECORD_MAX_BYTES: Final = 64 * KIB
#: The journal is checkpointed to LMDB after this long without a commit.
_IDLE_S: Final = 0.05
#: The space that the catalog holds for a full disk. The largest checkpoint of the journal must fit into it.
_PREALLOCATION_MIN_BYTES: Final = 8 * MIB
_PREALLOCATION_MAX_BYTES: Final = 256 * MIB

_decode_batch = msgspec.msgpack.Decoder(RememberedBatch).decode


class DecisionGroup(Struct, array_like=True):
    """Catalog updates that were committed together, and the wall-clock time of the commit."""

    at: float
    decisions: list[Decision]


_decode_group = msgspec.msgpack.Decoder(DecisionGroup).decode


def journaled_groups(
    path: Path, txn: "lmdb.Transaction[bytes]", tables: CatalogTables
) -> list[DecisionGroup]:
    """Return the updates that are in the journal of the catalog in `path`, but not yet in LMDB."""
    if (last := read_stored_head(txn, tables)) is None:
        return []
    key = start_key(last.epoch, last_nonce(txn, tables))
    return [_decode_group(text) for text in read(path / JOURNAL_NAME, key, _checkpointed(txn, tables))]


def _checkpointed(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> int:
    return int.from_bytes(txn.get(JOURNAL, b"", db=tables.meta))


def _remembered(decision: Decision, decided_at: float) -> RememberedBatch:
    return RememberedBatch(decision.version, decided_at + decision.keep_s)


class CatalogRoom(Struct, frozen=True):
    """The space for further entries, in the catalog's file and on its disk, and the size of that file."""

    left_bytes: int
    file_bytes: int


class _JournalOnly:
    """Catalog updates that are in the write-ahead journal but not yet in LMDB."""

    def __init__(self) -> None:
        self.groups: list[DecisionGroup] = []
        self.outcomes: dict[bytes, RememberedBatch] = {}


class LmdbCatalogStore:
    """A balancer's page catalog on disk. Opening it locks the directory and durably increments the epoch (a
    count of balancer starts). Only the writer thread may call `commit`. Any thread may read concurrently."""

    head: CatalogHead

    def __init__(
        self,
        path: Path,
        *,
        random_bytes: RandomBytes = os.urandom,
        wall_clock: Callable[[], float] = time.time,
        map_bytes: int = MAP_BYTES,
        leaves_peers: bool = False,
    ) -> None:
        """Open or create the catalog. Raises OSError, lmdb.Error, ConfigError if `map_bytes` is too large, or
        Refused if the directory is in use, is not a catalog, or its count of balancer starts would overflow.
        """
        # True lets a single balancer open a catalog that was used in HA mode.
        self._leaves_peers = leaves_peers
        self.path = path
        self._wall_clock = wall_clock
        self._failure: Exception | None = None
        self._journal: Journal | None = None
        self._pending = _JournalOnly()
        self._journal_lock = threading.Lock()
        """Held while the journal is written or checkpointed, which `load` does on the reader's thread."""
        self._committed_at = 0.0
        make_directory(path)
        with ExitStack() as undo:
            self._lock = DirectoryLock(path)
            undo.callback(self._lock.close)
            refuse_foreign(path, STORE_NAME, "web server")
            clear_rebuilding(path)
            self._environment, self._tables = open_catalog(path / CATALOG_NAME, map_bytes)
            undo.callback(self._environment.close)
            self._preallocation = Preallocation(
                self._environment, _PREALLOCATION_MIN_BYTES, _PREALLOCATION_MAX_BYTES
            )
            with self._environment.begin(write=True) as txn:
                ensure_index(txn, self._tables)
            self._replay_journal()
            self.head = self._open_head(random_bytes)
            sync_directory(path)
            undo.pop_all()

    @staticmethod
    def exists(path: Path) -> bool:
        return (path / CATALOG_NAME).exists()

    def close(self) -> None:
        """Close the catalog and unlock its directory. Call this after the other threads have stopped."""
        try:
            journal, self._journal = self._journal, None
            if journal is not None:
                self._close_journal(journal)
        finally:
            self._environment.close()
            self._lock.close()

    def load(self) -> Iterator[CatalogEntry]:
        """Yield all pages and their history in any order, from a snapshot taken when iteration starts."""
        with self._journal_lock:
            self._checkpoint()
        with self._environment.begin() as txn:
            with txn.cursor(db=self._tables.pages) as cursor:
                yield from map(decode_record, cursor.iternext(keys=False))
            yield from load_history(txn, self._tables)

    def copy_to(self, target: Path) -> None:
        """Write a consistent snapshot of the catalog to one file. May be slow; any thread may call it."""
        with self._journal_lock:
            self._checkpoint()
        self._environment.copy(str(target), compact=True)

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        """Return the version that an upload batch was committed as, or None if unknown or expired."""
        remembered = self._pending.outcomes.get(batch)
        if remembered is None:
            with self._environment.begin() as txn:
                raw = txn.get(batch, db=self._tables.batches)
            if raw is None:
                return None
            remembered = _decode_batch(raw)
        return remembered if remembered.forget_at > self._wall_clock() else None

    def knows_start(self, epoch: int, nonce: int) -> bool:
        """Return True if the catalog has recorded the balancer startup with this number and random id."""
        with self._environment.begin() as txn:
            return txn.get(start_key(epoch, nonce), db=self._tables.starts) is not None

    def room(self) -> CatalogRoom | None:
        """Return the space that is left if the disk is too full to preallocate more, or else None."""
        if not self._preallocation.is_short:
            return None
        return CatalogRoom(self._preallocation.room_bytes(self._tables), self._preallocation.file_bytes)

    def commit(self, decisions: Sequence[Decision], epoch: int) -> None:
        """Durably apply the catalog updates in order, either all or none.

        Raises Stale if another balancer has opened the catalog since this one did, or Full if the disk or the
        LMDB map is full. Nothing is written in either case. Raises lmdb.Error if the disk fails, and then
        Refused on every later call until the catalog is reopened.
        """
        group = DecisionGroup(self._wall_clock(), list(decisions))
        with self._journal_lock:
            if self._failure is None and self._append_to_journal(group, epoch):
                return
            self._checkpoint()
        with self._writing(decisions) as txn:
            self._check_epoch(txn, epoch)
            self._apply(txn, group)

    def rest(self) -> float | None:
        """Copy the catalog's write-ahead journal to LMDB once no commit has come for a while. Return the
        seconds to wait before calling again, or None to wait for the next commit. Raises like `commit`."""
        if not self._pending.groups or self._failure is not None:
            return None
        wait_s = self._committed_at + _IDLE_S - time.monotonic()
        if wait_s > 0:
            return wait_s
        with self._journal_lock:
            self._checkpoint()
        return None

    # -- the journal ---------------------------------------------------------------------

    def _append_to_journal(self, group: DecisionGroup, epoch: int) -> bool:
        """Append catalog updates to the journal. Return False if they do not fit or there is no journal."""
        text = encode(group)
        # On a full disk, the journal could accept updates that the next start has no space to replay.
        if self._journal is None or self._preallocation.is_short or len(text) > _JOURNAL_RECORD_MAX_BYTES:
            return False
        # This transaction writes nothing. It lets fault drills stall a commit by holding LMDB's write lock.
        with self._environment.begin(write=True) as txn:
            self._check_epoch(txn, epoch)
            # The format must change with the first history, or an older release could replay this journal.
            if any(decision.history for decision in group.decisions) and not has_history(txn, self._tables):
                return False
            try:
                if not self._journal.append(text):
                    return False
            except (OSError, SyncFailed) as failure:
                self._failure = failure
                raise
        for decision in group.decisions:
            if any(decision.batch):
                self._pending.outcomes[decision.batch] = _remembered(decision, group.at)
        self._pending.groups.append(group)
        self._committed_at = time.monotonic()
        return True

    def _checkpoint(self) -> None:
        if self._journal is not None and self._pending.groups:
            self._flush_journal(self._journal)
            self._journal.rewind()

    def _flush_journal(self, journal: Journal, head: StoredHead | None = None) -> None:
        self._apply_groups(self._pending.groups, journal.number, head)
        # Replace the object instead of clearing it, because `outcome` takes no lock.
        self._pending = _JournalOnly()

    def _apply_groups(
        self, groups: Sequence[DecisionGroup], number: int, head: StoredHead | None = None
    ) -> None:
        """Write catalog updates from the journal to LMDB. `number` is the last journal record among them."""
        with self._writing([decision for group in groups for decision in group.decisions]) as txn:
            for group in groups:
                self._apply(txn, group)
            txn.put(JOURNAL, number_key(number), db=self._tables.meta)
            if head is not None:
                put_head(txn, self._tables, head)

    def _replay_journal(self) -> None:
        """Apply and delete the journal that a killed balancer left behind, if there is one."""
        path = self.path / JOURNAL_NAME
        with self._environment.begin() as txn:
            groups, taken = journaled_groups(self.path, txn, self._tables), _checkpointed(txn, self._tables)
        if groups:
            self._apply_groups(groups, taken + len(groups))
        retire(path)

    def _close_journal(self, journal: Journal) -> None:
        """Copy the journal to LMDB and delete it. If the disk is full, keep it for the next startup."""
        journal.close()
        if self._failure is not None:
            return
        head = self.head
        with suppress(Full):
            self._flush_journal(journal, standalone_head(head.cluster, head.epoch, rebuilt=head.rebuilt))
            retire(self.path / JOURNAL_NAME)

    # -- transactions --------------------------------------------------------------------

    @contextmanager
    def _writing(self, decisions: Sequence[Decision]) -> "Iterator[lmdb.Transaction[bytes]]":
        """Open an LMDB transaction for catalog updates, which also prunes expired results of uploads."""
        if self._failure is not None:
            raise Refused(f"{self.path}: an earlier commit failed ({self._failure}); reopen the catalog")
        try:
            with self._environment.begin(write=True) as txn:
                yield txn
                self._expire_batches(txn, FORGET_FACTOR * len(decisions))
        except lmdb.Error as error:
            if not is_out_of_space(error, self.path):
                self._failure = error
                raise
            records = sum(len(decision.puts) for decision in decisions)
            raise Full(f"{self.path}: not enough space for {records:,} catalog entries: {error}") from error
        self._preallocation.refill()

    def _check_epoch(self, txn: "lmdb.Transaction[bytes]", epoch: int) -> None:
        last = read_stored_head(txn, self._tables)
        if last is None or last.epoch != epoch:
            found = "none" if last is None else last.epoch
            text = f"this balancer has epoch (start number) {epoch}, but the catalog is at epoch {found}"
            raise Stale(f"{self.path}: cannot commit: {text}")

    def _apply(self, txn: "lmdb.Transaction[bytes]", group: DecisionGroup) -> None:
        tables = self._tables
        for decision in group.decisions:
            if affects_state(decision) and (state := read_rebuild_state(txn, tables)):
                put_rebuild_state(txn, tables, state_after(state, decision))
            if decision.history:
                apply_history(txn, tables, decision)
            if decision.puts:
                put_records(txn, tables, decision.puts)
            for name in decision.removes:
                txn.delete(page_key(name), db=tables.pages)
            if any(decision.batch):
                remembered = _remembered(decision, group.at)
                txn.put(decision.batch, encode(remembered), db=tables.batches)
                txn.put(forget_key(remembered.forget_at, decision.batch), b"", db=tables.forget)
            if decision.server is not None:
                put_server(txn, tables, decision.server)
            if decision.time is not None:
                txn.put(TIME, encode(decision.time), db=tables.meta)
            if decision.forget:
                txn.delete(number_key(decision.forget), db=tables.servers)
            if decision.number > decision_number(txn, tables):
                txn.put(b"decision", number_key(decision.number), db=tables.meta)
        update_index(txn, tables, group.decisions)

    def _expire_batches(self, txn: "lmdb.Transaction[bytes]", limit: int) -> None:
        now = self._wall_clock()
        cursor = txn.cursor(db=self._tables.forget)
        cursor.first()
        # At the end of the table the cursor's key is empty.
        while limit and (key := cursor.key()) and int.from_bytes(key[:8]) < now:
            raw = txn.get(key[8:], db=self._tables.batches)
            # The id may have been stored again with a later expiry.
            if raw is not None and _decode_batch(raw).forget_at < now:
                txn.delete(key[8:], db=self._tables.batches)
            cursor.delete()  # also advances the cursor
            limit -= 1

    def _open_head(self, random_bytes: RandomBytes) -> CatalogHead:
        """Durably record a balancer startup and return the catalog's header. A new catalog gets a cluster id
        here."""
        tables = self._tables
        with self._environment.begin(write=True) as txn:
            if txn.get(POSITION, db=tables.meta) is not None and not self._leaves_peers:
                raise Refused(
                    f"{self.path} holds the catalog of a balancer in HA mode: pass the same --peers as the "
                    "other balancers. To run this one alone, stop the others and pass `--peers none`"
                )
            txn.delete(POSITION, db=tables.meta)
            last = read_stored_head(txn, tables) or standalone_head(random_bytes(16), 0)
            now = StoredHead(JOURNAL_FORMAT, last.cluster, last.epoch + 1, last.rebuilt)
            nonce = new_nonce(random_bytes)
            write_start(txn, tables, now, nonce)
            txn.delete(JOURNAL, db=tables.meta)
            head = head_of(txn, tables, now, nonce)
        with if_space():
            self._journal = Journal(self.path / JOURNAL_NAME, start_key(now.epoch, nonce))
        return head
