"""A page store transaction: operations are applied one by one, then committed atomically.

Each operation is validated before it writes, so a rejected one leaves no trace and the transaction continues.
An error during a write, such as a full disk, invalidates the transaction, and the caller must abandon it.

The files and directory entries of all large pages become durable together, and then the pages' metadata. A
file is deleted only after the deletion of its metadata is durable. A crash therefore leaves at worst an
orphaned file, which is deleted after the store is next opened.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, KIB
from dws.protocol.messages import Change, Dropped, Record, encode
from dws.runtime.files.atomic_files import write_atomic
from dws.stores.interface import (
    UNREADABLE,
    WRONG,
    Blob,
    Damaged,
    DropRecords,
    Identity,
    KeepCursor,
    OpResult,
    Part,
    Remember,
    SetAside,
    StoreBatch,
)
from dws.stores.pages.compaction import Compactor
from dws.stores.pages.control_reserve import ControlReserve
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_index import OWN_MARK, Edits, needs_second_copy
from dws.stores.pages.page_log import FrameMetadata, encode_entry
from dws.stores.pages.page_tables import encode_identity, inline_key, record_key
from dws.stores.pages.quarantine import Quarantine, is_movable
from dws.stores.pages.segments import Segments, unpack_extent
from dws.stores.pages.staged_files import StagedFiles
from dws.stores.repairs import report_repair

_DIGEST_BYTES: Final = 32
# An upper estimate of the metadata written per page: its record goes to a frame, the log and the index.
_RECORD_BYTES: Final = 4 * KIB
_RECORD_WRITES: Final = 3


class StoreParts(NamedTuple):
    """The components of a page store that a transaction uses."""

    segments: Segments
    compactor: Compactor
    files: PageFiles
    staged: StagedFiles
    quarantine: Quarantine
    check: Callable[[Sequence[Part]], list[int]]  # verifies pages as they were before the transaction
    report_links: Callable[[bytes], None]  # gets the record key of a damaged file before it is quarantined
    reserve: ControlReserve


class FreeSpace(NamedTuple):
    """The free quota and disk space when a transaction begins, in bytes. Negative if a limit was lowered."""

    quota: int  # the quota minus stored and staged bytes
    disk: int


class PageTransaction:
    """A write transaction: call `apply`, then `commit`, `settle` and `finish`, or `abandon`. Writer only."""

    def __init__(
        self, parts: StoreParts, edits: Edits, identity: Identity, space: FreeSpace, *, rotate: bool
    ) -> None:
        """Begin a transaction. With `rotate`, it is written to a new segment file."""
        self._parts = parts
        self._edits = edits
        self._before = identity
        self.identity = identity
        self._quota_free, self._disk_free = space
        self._draft = parts.segments.draft(rotate=rotate)
        self._entry = FrameMetadata()
        self._consumed: set[int] = set()  # handles of the staged files that this transaction uses up
        self._added: dict[bytes, int] = {}  # record key → staged handle, for each added file
        self._removed: list[bytes] = []  # record keys whose files are to be deleted
        self._restored: dict[bytes, str] = {}  # the names of the pages restored from their second copy

    def apply(self, operation: StoreBatch | DropRecords | Remember | SetAside | KeepCursor) -> OpResult:
        """Apply one operation and return its result, which may be a rejection. Raises lmdb.Error, OSError or
        SyncFailed, after which the transaction must be abandoned."""
        if isinstance(operation, Remember):
            return self._remember(operation)
        if isinstance(operation, SetAside):
            return self._set_aside(operation)
        if isinstance(operation, KeepCursor):
            self._entry.cursor = operation.cursor
            return OpResult()
        stale = self._stale(operation)
        if stale:
            return OpResult(code="stale", text=stale)
        if isinstance(operation, StoreBatch):
            result = self._store(operation)
        else:
            result = self._drop(operation)
        if not result.code and operation.decision > self.identity.decision:
            self.identity = replace(self.identity, decision=operation.decision)
        return result

    def compact(self, bytes_max: int, *, all_waste: bool = False) -> None:
        """Add up to about `bytes_max` bytes of compaction work to this transaction."""
        self._parts.compactor.move(self._edits, self._draft, self._entry, bytes_max, all_waste=all_waste)

    def commit(self, carried: bytes | None = None) -> FrameMetadata | None:
        """Make the transaction durable and return a description of its changes, or None if there are none.
        After lmdb.Error, OSError or SyncFailed, the caller must roll it back.

        Args:
            carried: If not None, a frame with the identity and these tombstones is written in any case.
        """
        if self._added:
            staged = self._parts.staged
            for directory in (*self._parts.files.directories(self._added), staged.directory):
                staged.syncs.begin_directory(directory)
            staged.syncs.wait()
        entry, edits, segments = self._entry, self._edits, self._parts.segments
        for key in self._restored:
            if rows := edits.rows(key):
                self._parts.compactor.rewrite(edits, self._draft, entry, key, rows)
        is_vital = not (entry.changes or entry.kept or carried) and entry.cursor is None
        needs_identity = self.identity != self._before or carried is not None
        if is_vital and not needs_identity:
            return None
        segment, offset, _ = self._draft.at
        if needs_identity or not offset:
            entry.identity = encode_identity(self.identity)
        elsewhere = [each for each in edits.vacated if unpack_extent(each)[0] != segment]
        entry.tombstones = b"".join(elsewhere) + (carried or b"")
        entry.number, entry.is_migrated = edits.number, not segments.outdated
        edits.keep_tombstones(segment, offset, entry.tombstones)
        segments.append(self._draft, encode_entry(entry), is_vital=is_vital)
        return entry

    @property
    def removes_files(self) -> bool:
        return bool(self._removed)

    def settle(self) -> None:
        """Release the temporary upload files right after the commit. Until then, their bytes count twice."""
        moved, staged = set(self._added.values()), self._parts.staged
        for key, handle in self._added.items():
            staged.shared.store(handle, key)
        for handle in self._consumed:
            staged.discard(handle, moved=handle in moved)
        for key in self._removed:
            staged.shared.remove(key)

    def finish(self) -> None:
        """Clean up after the commit: delete the files of removed pages, and report repairs."""
        for key in self._removed:
            self._parts.files.remove(key)
        self._parts.compactor.committed()
        for name in self._restored.values():
            text = f"{name} was damaged, and was restored from its second copy in the index"
            report_repair(self._parts.files.directory.parent, text)

    def abandon(self) -> None:
        """Roll back, moving added files back to their upload paths. Use only if nothing was committed."""
        self._parts.compactor.restart_scan()
        for key, handle in self._added.items():
            self._parts.files.undo_add(key, self._parts.staged.path(handle))

    def _stale(self, operation: StoreBatch | DropRecords) -> str:
        """Return an error message if this server or the balancer has restarted or failed over since the write
        was issued, else ""."""
        mine = self.identity
        if operation.incarnation != mine.incarnation:
            ids = f"incarnation {operation.incarnation:#x}, now {mine.incarnation:#x}"
            return f"stale write: this server has restarted since it was issued ({ids})"
        if operation.epoch != mine.start_epoch:
            epochs = f"epoch {operation.epoch}, this server has {mine.start_epoch}"
            return f"stale write: the balancer has restarted or failed over ({epochs})"
        return ""

    def _remember(self, operation: Remember) -> OpResult:
        self.identity = replace(
            self.identity,
            cluster=operation.cluster,
            start_epoch=operation.start_epoch,
            start_nonce=operation.start_nonce,
            buckets_stamp=operation.buckets_stamp,
            decision=max(operation.decision, self.identity.decision),
        )
        return OpResult()

    def _store(self, batch: StoreBatch) -> OpResult:
        handles = {blob.staged for blob in batch.blobs if blob.data is None}
        missing = self._missing(batch.blobs)
        blobs = missing.values()
        error = self._adopt_files(blobs) or self._validate(blobs) or self._reserve_space(blobs)
        if error is not None:
            return error
        self._consumed |= handles
        if not missing:
            return OpResult()
        start = self._draft.data_bytes
        self._write_pages(missing)
        if batch.is_background and self._draft.data_bytes > start:
            self._draft.evicted.append((start, self._draft.data_bytes))
        return OpResult(change=self._log([blob.record for blob in missing.values()], []))

    def _drop(self, operation: DropRecords) -> OpResult:
        dropped = [each for each in operation.records if self._delete(record_key(each.name, each.version))]
        return OpResult(change=self._log([], dropped)) if dropped else OpResult()

    def _set_aside(self, operation: SetAside) -> OpResult:
        gone = []
        for page in operation.pages:
            found = self._parts.check([Part(page.name, page.version, page.chunk, 1, True)])[0]
            key = record_key(page.name, page.version)
            rows = self._edits.rows(key)
            if rows is None or found not in (WRONG, UNREADABLE):
                continue
            record = rows.record
            if record.size > INLINE_MAX_BYTES:
                self._parts.report_links(key)
            if (copy := self._edits.second_copy(key, record)) is not None:
                if record.size > INLINE_MAX_BYTES:
                    self._parts.files.remove(key)
                    write_atomic(self._parts.files.path(key), copy)
                self._restored[key] = record.name
            elif found == WRONG or (page.even_if_unreadable and is_movable(self._parts.files.path(key))):
                self._quarantine(key, record, page)
                self._delete(key)
                gone.append(Dropped(page.name, page.version))
        return OpResult(change=self._log([], gone)) if gone else OpResult()

    def _quarantine(self, key: bytes, record: Record, page: Damaged) -> None:
        """Move a damaged page's content to quarantine. Call this before deleting the page from the index: if
        that deletion fails, reads then find no content instead of corrupt content."""
        file = self._parts.files.path(key)
        left = file if record.size > INLINE_MAX_BYTES else self._bytes_left(inline_key(key))
        self._parts.quarantine.keep(file.name, record, page, left)

    def _bytes_left(self, key: bytes) -> bytes | None:
        extent = self._edits.get("places", key)
        if extent is None:
            return self._edits.get("inline", key)
        try:
            return self._parts.segments.read(*unpack_extent(extent))
        except OSError:
            return None

    def _delete(self, key: bytes) -> bool:
        """Delete a page. Return False if it does not exist."""
        record = self._edits.drop(key)
        if record is None:
            return False
        if record.size > INLINE_MAX_BYTES:
            self._removed.append(key)
        self._quota_free += record.size - self._parts.staged.shared.bytes_of(key)
        return True

    def _missing(self, blobs: Sequence[Blob]) -> dict[bytes, Blob]:
        missing = {record_key(blob.record.name, blob.record.version): blob for blob in blobs}
        for key in self._edits.held(missing):
            del missing[key]
        return missing

    def _adopt_files(self, blobs: Collection[Blob]) -> OpResult | None:
        """Turn the files of gateways into staged pages, or return an error result if one does not fit."""
        staged = self._parts.staged
        for blob in blobs:
            if blob.spool is not None and staged.size(blob.staged) is None:
                if blob.record.size > self._quota_free:
                    return full(blob.record.size, self._quota_free, "under the quota")
                self._quota_free -= staged.adopt(blob.staged, blob.spool)
        return None

    def _validate(self, blobs: Collection[Blob]) -> OpResult | None:
        """Return an error result if a page's content has the wrong size or number of digests."""
        used = set(self._consumed)
        for blob in blobs:
            record = blob.record
            if blob.data is not None:
                size: int | None = len(blob.data)
                if record.size > INLINE_MAX_BYTES:
                    text = f"{record.size:,} bytes is over the limit of {INLINE_MAX_BYTES:,}: must be staged"
                    return OpResult(code="over-bound", text=f"{record.name[:200]!r}: {text}")
            else:
                size = None if blob.staged in used else self._parts.staged.size(blob.staged)
                used.add(blob.staged)
            chunks = 0 if record.size <= CHUNK_BYTES else -(-record.size // CHUNK_BYTES)
            if size is None:
                text = f"the uploaded data is missing: there is no staged file {blob.staged}"
            elif size != record.size:
                text = f"page size mismatch: got {size:,} bytes for a record of {record.size:,} bytes"
            elif len(blob.digest_list) != chunks * _DIGEST_BYTES:
                text = f"wrong digest list: {len(blob.digest_list):,} bytes of digests for {chunks:,} chunks"
            else:
                continue
            return OpResult(code="bad-request", text=f"{record.name[:200]!r}: {text}")
        return None

    def _reserve_space(self, blobs: Collection[Blob]) -> OpResult | None:
        """Reserve quota and disk space for new pages, or return an error result if they do not fit. Pages in
        temporary upload files were already charged to the quota when they were written."""
        needed = sum(blob.record.size for blob in blobs if blob.data is not None)
        inline = sum(blob.record.size for blob in blobs if blob.record.size <= INLINE_MAX_BYTES)
        extras = sum(len(blob.record.packed_extra) for blob in blobs)
        written = inline + len(blobs) * _RECORD_BYTES + extras * _RECORD_WRITES
        is_over_quota = needed > max(0, self._quota_free)
        if (is_over_quota or written > self._disk_free) and not self._parts.reserve.take(blobs):
            if is_over_quota:
                return full(needed, self._quota_free, "under the quota")
            return full(written, self._disk_free, "on the disk")
        self._quota_free -= needed
        self._disk_free -= written
        return None

    def _write_pages(self, blobs: dict[bytes, Blob]) -> None:
        for key, blob in blobs.items():
            record = blob.record
            data: bytes | memoryview = b""
            if record.size > INLINE_MAX_BYTES:
                self._entry.lists.append(blob.digest_list)
                self._add_file(key, blob.staged, record.digest)
            else:
                data = self._parts.staged.read(blob.staged) if blob.data is None else blob.data
            self._edits.add(key, record, encode(record), self._draft.add(data), blob.digest_list)
            # On a full disk, the index needs its reserved space for deletions.
            if OWN_MARK in record.name and needs_second_copy(record) and self._disk_free > 0:
                if record.size > INLINE_MAX_BYTES:
                    data = self._parts.files.read(key, 0, record.size)
                self._edits.keep_second_copy(key, record, data)

    def _add_file(self, key: bytes, handle: int, digest: bytes) -> None:
        staged = self._parts.staged
        staged.sync(handle)
        staged.save_checksums(handle, digest)
        self._parts.files.add(key, staged.path(handle))
        self._added[key] = handle

    def _log(self, added: list[Record], dropped: list[Dropped]) -> Change:
        change = Change(self._edits.number + 1, added, dropped)
        encoded = encode(change)
        self._entry.changes.append(encoded)
        self._edits.log(encoded)
        return change


def full(needed: int, free: int, where: str) -> OpResult:
    return OpResult(code="full", text=f"{needed:,} bytes are needed, {max(0, free):,} are free {where}")
