"""A balancer's catalog (its page metadata) on disk, implemented with LMDB and a write-ahead journal.

An LMDB commit writes about ten scattered disk pages and syncs twice. Catalog updates (decisions) are
therefore made durable in the journal first, and copied to LMDB in bulk: with a checkpoint, when the journal
is full, and on close. Opening the catalog after a crash replays the journal.

A running balancer applies each decision to its own overlay, and hands the changed rows back as a checkpoint.
Without a balancer, the store applies the decisions itself, through the same code, and also when idle.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import lmdb
from msgspec import Struct
from msgspec.structs import replace

from dws.catalog.catalog import Checkpoint
from dws.catalog.disk.archive import Archive, ArchivePosition, ArchiveWriter, catalog_exists
from dws.catalog.disk.catalog_file import MAP_BYTES, ROWS, CatalogFile, open_file, preload
from dws.catalog.disk.catalog_rebuild import clear_rebuilding
from dws.catalog.disk.header import Header, RandomBytes, new_nonce, outcome_in, start_key
from dws.catalog.disk.journal import Journal
from dws.catalog.disk.lmdb_rows import LmdbRows, stored_keys
from dws.catalog.disk.migration import migrate
from dws.catalog.disk.replay import JOURNAL_NAME, DecisionGroup, catch_up, journaled_groups, replayed
from dws.catalog.disk.snapshot import write_snapshot
from dws.catalog.layout import STARTS
from dws.catalog.tables import DamagedCatalog, Overlay
from dws.errors import Full, Refused, Stale
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import encode
from dws.runtime.files.atomic_files import retire
from dws.runtime.files.checked_files import exists
from dws.runtime.files.store_directory import (
    CATALOG_NAME,
    OUT_OF_SPACE,
    STORE_NAME,
    DirectoryLock,
    SyncFailed,
    if_space,
    installation_lock,
    make_directory,
    refuse_foreign,
    sync_directory,
)
from dws.stores.checkpoint_pace import CheckpointPace
from dws.stores.interface import CatalogEntry, CatalogHead, Decision, RememberedBatch
from dws.stores.lmdb_space import SETTLE_S, Preallocation, Shrinker, is_out_of_space

#: The maximum number of expired batch ids that a commit deletes per decision. Each decision adds one id.
FORGET_FACTOR: Final = 4
#: Without commits, expired batch ids are deleted in groups of this size.
_FORGOTTEN_AT_ONCE: Final = 1000
#: A larger commit bypasses the journal and gets its own LMDB transaction.
_JOURNAL_RECORD_MAX_BYTES: Final = 64 * KIB
#: Without a balancer's checkpoints, the journal is copied to LMDB after this long without a commit.
_IDLE_S: Final = 0.5
#: Without a balancer, the store applies its decisions to the entries when they have reached this size.
_UNAPPLIED_MAX_BYTES: Final = 64 * KIB
#: The space that the catalog holds for a full disk. The largest checkpoint must fit into it.
_PREALLOCATION_MIN_BYTES: Final = 8 * MIB
_PREALLOCATION_MAX_BYTES: Final = 256 * MIB

_log = logging.getLogger("dws.balancer")


class Archiving:
    """Writes the archive's log, if there is an archive. The caller must hold the store's write lock.

    On a full disk, the archive is deleted, so that the catalog can still accept writes.
    """

    def __init__(self, directory: Path) -> None:
        self._archive = Archive(directory)
        self._writer: ArchiveWriter | None = None

    @property
    def position(self) -> ArchivePosition | None:
        """The end of the log, or None without an archive. Any thread may read this."""
        return writer.position if (writer := self._writer) else None

    def resume(self, position: ArchivePosition | None) -> None:
        """Continue at the position in the catalog's header, or delete an archive that is not its own."""
        end = self._archive.end()
        if position is not None and (end.key == position.key if end else exists(self._archive.snapshot)):
            self._open(position)
        else:
            self._archive.discard()

    def rotate(self) -> None:
        """Begin a new file of the log, or a new archive. The catalog's file must have all records."""
        at = self.position or ArchivePosition(os.urandom(16))
        self.close()
        self._open(replace(at, file=at.number, offset=0))

    def append(self, payload: bytes, *, sync: bool = False) -> None:
        if self._writer is not None:
            with self._ending_if_full():
                self._writer.append(payload)
                if sync:
                    self._writer.sync()

    def committed(self) -> None:
        if self._writer is not None:
            with self._ending_if_full():
                self._writer.save_end()

    def discard(self) -> None:
        if self._writer is not None:
            self.close()
            self._archive.discard()

    def close(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()

    def _open(self, position: ArchivePosition) -> None:
        with self._ending_if_full():
            self._writer = ArchiveWriter(self._archive, position)

    @contextmanager
    def _ending_if_full(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in OUT_OF_SPACE:
                raise
            _log.debug("the catalog's archive does not fit: %s", error)
            self.close()
            self._archive.discard()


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
    count of balancer starts). Only the writer thread may call `commit`. Any thread may read concurrently.

    Attributes:
        awaits_checkpoints: Set by a balancer that applies the decisions to the entries.
        decision: The number of the last durable decision.
        commits: The number of LMDB commits so far, by which a reader knows that its view is old.
    """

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
        """Open or create the catalog. Raises OSError, lmdb.Error, ConfigError without address space, or
        Refused if the directory is in use, is not a catalog, or its count of balancer starts would overflow.
        """
        # True lets a single balancer open a catalog that was used in HA mode.
        self._leaves_peers = leaves_peers
        self.path = path
        self._wall_clock = wall_clock
        self._failure: Exception | None = None
        self._journal: Journal | None = None
        self._pending = _JournalOnly()
        self._write_lock = threading.RLock()
        """Held while the journal or the file is written."""
        # Opening reads no entry, so that --rebuild can get the header of a damaged catalog.
        self.awaits_checkpoints = True
        self.commits = 0
        self._unapplied_bytes, self._pace = 0, CheckpointPace()
        self._committed_at = 0.0
        make_directory(path)
        with ExitStack() as undo:
            self._lock = DirectoryLock(path)
            undo.callback(self._lock.close)
            refuse_foreign(path, STORE_NAME, "web server")
            clear_rebuilding(path)
            migrate(path, map_bytes)
            with installation_lock(path):  # no reader may still use the previous lock file
                self.file = CatalogFile(path / CATALOG_NAME, map_bytes)
            undo.callback(self.file.close)
            self._preallocation = Preallocation(
                self.file.environment, _PREALLOCATION_MIN_BYTES, _PREALLOCATION_MAX_BYTES
            )
            reopen = partial(open_file, map_bytes=map_bytes)
            self._shrinker = Shrinker(self._preallocation, reopen, self._adopt)
            self._archiving = Archiving(path)
            undo.callback(self._archiving.close)
            self._replay_journal()
            self.head = self._open_head(random_bytes)
            self.decision, self.awaits_checkpoints = self.head.decision, False
            sync_directory(path)
            undo.pop_all()

    exists = staticmethod(catalog_exists)

    def close(self) -> None:
        """Close the catalog and unlock its directory. Call this after the other threads have stopped."""
        try:
            if self._journal is not None:
                self._close_journal(self._journal)
        finally:
            self._journal = None
            self._archiving.close()
            self._shrinker.close()
            self.file.close()
            self._lock.close()

    def load(self) -> Iterator[CatalogEntry]:
        """Yield all pages and their history in any order, from a snapshot taken when iteration starts."""
        self._flush_journal()
        with self.file.rows() as rows:
            yield from replayed(rows).entries()

    def copy_to(self, target: Path, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Write a snapshot to a file, so that no transaction stays open for whoever reads it.

        This may be slow, and any thread may call it. Raises DamagedCatalog, or TimedOut once `is_wanted`
        returns False.
        """
        with self.snapshot() as rows:
            write_snapshot(rows, target, is_wanted)

    @contextmanager
    def snapshot(self) -> Iterator[LmdbRows]:
        """Open the rows at the last durable decision, for one full scan. Any thread may call this."""
        self._flush_journal()
        with installation_lock(self.path, is_reader=True):
            preload(self.file.environment)
        with self.file.rows() as rows:
            yield rows

    @property
    def archived(self) -> ArchivePosition | None:
        """The end of the archive's log, or None if the catalog has no archive."""
        return self._archiving.position

    def rotate_archive(self) -> None:
        """Begin the archive, or a new file of its log, before a new snapshot. Any thread may call this."""
        with self._write_lock:
            self._flush_journal()
            self._archiving.rotate()
            with self._writing(()):
                pass  # every transaction records the archive's position

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        """Return the version that an upload batch was committed as, or None if unknown or expired."""
        if (remembered := self._pending.outcomes.get(batch)) is None:
            with self.file.rows() as rows:
                remembered = outcome_in(rows, batch)
        return remembered if remembered and remembered.forget_at > self._wall_clock() else None

    def knows_start(self, epoch: int, nonce: int) -> bool:
        """Return True if the catalog has recorded the balancer startup with this number and random id."""
        with self.file.rows() as rows:
            return rows.get(STARTS + start_key(epoch, nonce)) is not None

    @property
    def is_short(self) -> bool:
        """True if the disk is too full to preallocate more."""
        return self._preallocation.is_short

    def room(self) -> CatalogRoom | None:
        """Return the space that is left if the disk is too full to preallocate more, or else None."""
        if not self.is_short:
            return None
        return CatalogRoom(self._preallocation.room_bytes(), self._preallocation.file_bytes)

    @property
    def live_bytes(self) -> int:
        """The size of the file without its free blocks."""
        return self._preallocation.live_bytes

    def commit(self, decisions: Sequence[Decision], epoch: int) -> None:
        """Durably apply the catalog updates in order, either all or none.

        Raises Stale if another balancer has opened the catalog since this one did, or Full if the disk or the
        LMDB map is full. Nothing is written in either case. Raises lmdb.Error if the disk fails, and then
        Refused on every later call until the catalog is reopened.
        """
        group = DecisionGroup(self._wall_clock(), list(decisions))
        if epoch != (found := self.head.epoch):
            text = f"this balancer has epoch (start number) {epoch}, but the catalog is at epoch {found}"
            raise Stale(f"{self.path}: cannot commit: {text}")
        with self._write_lock:
            if self._failure is not None or not self._append_to_journal(group):
                with self._writing(decisions) as header:
                    self._record(header, group)

    def write_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Write changed rows of the entries. The store must have their decisions. Raises like `commit`."""
        with self._write_lock:
            # Once the store has taken the entries back, it may be ahead of this checkpoint.
            if self.awaits_checkpoints:
                with self._writing((), checkpoint.decision) as header:
                    self._take_checkpoint(header, checkpoint)

    def rest(self) -> float | None:
        """Copy the catalog's write-ahead journal to LMDB once no commit has come for a while. Return the
        seconds to wait before calling again, or None to wait for the next commit. Raises like `commit`."""
        if self.awaits_checkpoints or not self._pending.groups or self._failure is not None:
            return None
        wait_s = self._committed_at + _IDLE_S - time.monotonic()
        if wait_s > 0:
            return wait_s
        self._flush_journal()
        return None

    def tidy(self) -> float:
        """Do a step that gives back unused disk space, and return the seconds until the next one.

        Any thread may call this. Raises like `commit`, but never Full.
        """
        with self._write_lock, suppress(Full):
            if self._failure is None:
                with self._reading() as header:
                    expired = header.expired_keys(self._wall_clock(), _FORGOTTEN_AT_ONCE)
                if has_expired := len(expired) == _FORGOTTEN_AT_ONCE:
                    with self._writing(()) as header:
                        header.expire_outcomes(self._wall_clock(), _FORGOTTEN_AT_ONCE)
                with self._handling_errors(()):
                    wait_s = self._shrinker.step()
                return 0.0 if has_expired else wait_s or SETTLE_S
        return SETTLE_S

    def _adopt(self, environment: lmdb.Environment) -> None:
        self.file.adopt(environment)
        self.commits += 1

    # -- the journal ---------------------------------------------------------------------

    def _append_to_journal(self, group: DecisionGroup) -> bool:
        """Append catalog updates to the journal. Return False if they do not fit or there is no journal."""
        text = encode(group)
        # On a full disk, the journal could accept updates that the next start has no space to replay.
        if self._journal is None or self.is_short or len(text) > _JOURNAL_RECORD_MAX_BYTES:
            return False
        # This transaction writes nothing. It lets fault drills stall a commit by holding LMDB's write lock.
        with self.file.begin(write=True):
            try:
                if not self._journal.append(text):
                    return False
                self._archiving.append(text)
            except (OSError, SyncFailed) as failure:
                self._failure = failure
                raise
        for decision in group.decisions:
            self.decision = max(self.decision, decision.number)
            if any(decision.batch):
                self._pending.outcomes[decision.batch] = _remembered(decision, group.at)
        self._pending.groups.append(group)
        self._committed_at = time.monotonic()
        return True

    def _flush_journal(self) -> None:
        if self._pending.groups:
            with self._writing(()):
                pass  # every transaction takes in the journal

    def _replay_journal(self) -> None:
        """Take in and delete the journal that a killed balancer left behind, if there is one."""
        with self._handling_errors(()):
            catch_up(self.file, self.path)
        with self._reading() as header:
            self._pending.groups = journaled_groups(self.path, header.fields)
        self._archiving.resume(header.fields.archive)
        for group in self._pending.groups:
            self._archiving.append(encode(group))
        self._flush_journal()
        retire(self.path / JOURNAL_NAME)

    def _close_journal(self, journal: Journal) -> None:
        """Copy the journal to LMDB and delete it. If the disk is full, keep it for the next startup."""
        journal.close()
        if self._failure is None:
            with suppress(Full):
                self._flush_journal()
                retire(self.path / JOURNAL_NAME)

    # -- transactions --------------------------------------------------------------------

    @contextmanager
    def _reading(self) -> Iterator[Header]:
        with self.file.rows() as rows:
            yield Header(Overlay(rows))

    @contextmanager
    def _writing(self, decisions: Sequence[Decision], applied: int = 0) -> Iterator[Header]:
        """Open an LMDB transaction, which also takes in the journal and prunes expired results of uploads.

        Args:
            decisions: The new decisions that the caller will record.
            applied: The last decision that the entries will include.
        """
        with self._write_lock:
            journaled = self._pending.groups
            count = len(decisions) + sum(len(group.decisions) for group in journaled)
            with self._handling_errors(decisions), self.file.rows(write=True) as rows:
                header = Header(Overlay(rows))
                header.fields.journal += len(journaled)
                epoch = header.fields.epoch
                for group in journaled:
                    self._record(header, group, applied)
                yield header
                header.expire_outcomes(self._wall_clock(), FORGET_FACTOR * count)
                if self.archived != header.fields.archive or decisions or header.fields.epoch != epoch:
                    self._archive_transaction(header, decisions)
                header.flush()
                if not self.awaits_checkpoints and self._unapplied_bytes >= _UNAPPLIED_MAX_BYTES:
                    self._take_checkpoint(header, replayed(header.rows).checkpoint())
                rows.write(header.rows.changes)
            self._shrinker.note((ROWS, key) for key in stored_keys(header.rows.changes))
            self.commits += 1
            self.decision = header.fields.decision
            # Replace the object instead of clearing it, because `outcome` takes no lock.
            self._pending = _JournalOnly()
            if self._journal is not None:
                self._journal.rewind()
            self._archiving.committed()
            self._preallocation.refill()

    def _archive_transaction(self, header: Header, decisions: Sequence[Decision]) -> None:
        if self.archived is not None:
            group = DecisionGroup(self._wall_clock(), list(decisions), header.fields)
            self._archiving.append(encode(group), sync=True)
        header.fields.archive = self.archived

    @contextmanager
    def _handling_errors(self, decisions: Sequence[Decision]) -> Iterator[None]:
        if self._failure is not None:
            text = f"an earlier commit failed ({self._failure}); reopen the catalog"
            raise Refused(f"{self.path}: {text}") from self._failure
        try:
            yield
        except (lmdb.Error, OSError, SyncFailed, DamagedCatalog) as error:
            if not is_out_of_space(error, self.path):
                self._failure = error
                raise
            # The archive may already have this transaction.
            self._archiving.discard()
            records = sum(len(decision.puts) for decision in decisions)
            what = f"{records:,} catalog entries" if records else "the changes of the catalog"
            raise Full(f"{self.path}: not enough space for {what}: {error}") from error

    def _record(self, header: Header, group: DecisionGroup, applied: int = 0) -> None:
        for decision in group.decisions:
            header.record(decision, group.at)
            if decision.number > applied:
                self._unapplied_bytes += header.put_unapplied(decision)

    def _take_checkpoint(self, header: Header, checkpoint: Checkpoint) -> None:
        header.take_checkpoint(checkpoint)
        self._unapplied_bytes = 0
        self._pace.written()

    def _open_head(self, random_bytes: RandomBytes) -> CatalogHead:
        """Durably record a balancer startup and return the catalog's header. A new catalog gets a cluster id
        here."""
        with self._writing(()) as header:
            if header.fields.position is not None and not self._leaves_peers:
                raise Refused(
                    f"{self.path} holds the catalog of a balancer in HA mode: pass the same --peers as the "
                    "other balancers. To run this one alone, stop the others and pass `--peers none`"
                )
            header.fields.position = None
            cluster = header.fields.cluster or random_bytes(16)
            header.start(cluster, header.fields.epoch + 1, new_nonce(random_bytes))
            head = header.head()
        with if_space():
            self._journal = Journal(self.path / JOURNAL_NAME, start_key(head.epoch, head.nonce))
        return head
