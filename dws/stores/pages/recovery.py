"""Page store recovery: load the index from LMDB, then replay the later commits from the segment files."""

from functools import partial
from typing import Final, NamedTuple

import lmdb

from dws.protocol.limits import MIB
from dws.stores.interface import Identity
from dws.stores.pages.page_index import (
    LOG_MAX_CHANGES,
    Edits,
    IndexCounters,
    LiveBytes,
    PendingIndex,
    write_index,
)
from dws.stores.pages.page_log import replay_frame
from dws.stores.pages.page_tables import (
    EARLIER,
    IndexCheckpoint,
    IndexDamaged,
    PageTables,
    StoreState,
    decode_head,
    decode_identity,
    decode_state,
    encode_head,
    encode_identity,
    encode_state,
    format_rows,
    with_checksum,
)
from dws.stores.pages.segment_scan import read_content
from dws.stores.pages.segments import NO_SEGMENT, FramePosition, Segments

#: A rebuild writes to LMDB whenever it holds this many bytes of metadata and page content in memory.
_REPLAYED_BYTES: Final = 2 * MIB
_CHECKED_KEYS: Final = (b"state", b"identity", b"log", b"place")


class RecoveredState(NamedTuple):
    """A page store's in-memory state, as rebuilt from disk when the store is opened."""

    counters: IndexCounters
    live: LiveBytes
    pending: PendingIndex  # the index updates that are not in LMDB yet
    identity: Identity | None  # None in a new store
    cursor: bytes  # the scrubber's position
    is_migrated: bool = False  # the last replayed frame says that the segments describe all pages


def read_meta(txn: "lmdb.Transaction[bytes]", tables: PageTables) -> dict[bytes, bytes]:
    """Return the index's store-wide values. Raises IndexDamaged."""
    meta = {key: value for key in _CHECKED_KEYS if (value := txn.get(key, db=tables.meta)) is not None}
    if meta and b"identity" not in meta and decode_state(meta.get(b"state", b"")).number:
        raise IndexDamaged("the store's server identity is missing")
    checksum = txn.get(b"checksum", db=tables.meta)
    may_lack_checksum = not meta or txn.get(b"format", db=tables.meta) in EARLIER
    if checksum != _checksum(meta) and not (checksum is None and may_lack_checksum):
        raise IndexDamaged("the store's counters do not match their checksum")
    return meta


def _checksum(meta: dict[bytes, bytes]) -> bytes:
    return with_checksum(b"", b"".join(meta.get(key, b"") for key in _CHECKED_KEYS))


def resume(
    environment: lmdb.Environment, tables: PageTables, segments: Segments, *, is_rebuild: bool = False
) -> RecoveredState:
    """Load the page index from LMDB and replay the later commits from the segment files, or all of them in a
    rebuild. Raises ValueError if the index is damaged, and lmdb.Error or OSError on I/O errors."""
    with environment.begin() as txn:
        meta = read_meta(txn, tables)
        changes = txn.cursor(db=tables.changes)
        oldest = int.from_bytes(changes.key()) if changes.first() else 0
    if b"log" not in meta and segments.bytes and not is_rebuild:
        raise IndexDamaged("the index is empty, but the store has segments")
    state = decode_state(meta[b"state"]) if b"state" in meta else StoreState()
    if oldest and not 0 <= state.number - oldest <= LOG_MAX_CHANGES:
        raise IndexDamaged("the log of changes does not match the store's counters")
    identity = decode_identity(meta[b"identity"]) if b"identity" in meta else None
    head = decode_head(meta[b"log"]) if b"log" in meta else IndexCheckpoint()
    start = FramePosition(head.segment, head.offset, head.number)
    segments.salt, segments.damaged, segments.outdated = head.salt, head.damaged, head.outdated
    if meta and not head.salt:
        _begin_migration(segments, start)
    counters = IndexCounters(state, oldest or state.number + 1)
    known = RecoveredState(counters, LiveBytes(head.live), PendingIndex(), identity, meta.get(b"place", b""))
    read, pending_bytes = partial(read_content, segments.directory.parent), 0
    for frame in segments.resume(start, truncate=not is_rebuild, indexed=head.live | head.sizes):
        with environment.begin() as txn:
            edits = Edits(tables, txn, known.pending, known.counters, known.live)
            entry = replay_frame(frame, edits, read)
            identity = identity if entry.identity is None else decode_identity(entry.identity)
            cursor = known.cursor if entry.cursor is None else entry.cursor
            counters = edits.merge()
        known = RecoveredState(counters, known.live, known.pending, identity, cursor, entry.is_migrated)
        pending_bytes += len(frame.metadata) + edits.copied_bytes
        if is_rebuild and pending_bytes >= _REPLAYED_BYTES:
            write_index(environment, tables, known.pending, {})
            known, pending_bytes = known._replace(pending=PendingIndex()), 0
    missing = {segment: size for segment, size in head.live.items() if segment not in segments.sizes}
    segments.expect(missing | head.sizes, head.segment)
    return known


def _begin_migration(segments: Segments, checkpoint: FramePosition) -> None:
    """Have compaction rewrite all pages of a store of an earlier format, so that frames describe them."""
    # The checkpoint has no checksum, and recovery truncates whatever follows it and is not a frame.
    if checkpoint.offset and all(frame.end != checkpoint for frame in segments.frames(checkpoint.segment)):
        raise IndexDamaged("the index's checkpoint is not at the end of a frame")
    segments.outdated |= {NO_SEGMENT, *(each for each in segments.sizes if each <= checkpoint.segment)}


def write_checkpoint(
    environment: lmdb.Environment, tables: PageTables, known: RecoveredState, segments: Segments
) -> bytes:
    """Save the page index to LMDB, so that recovery replays only later commits. Return the checkpoint's
    checksum. Raises lmdb.Error."""
    head = IndexCheckpoint(
        *segments.end, known.live.by_segment, segments.sizes, segments.salt, segments.damaged,
        segments.outdated,
    )  # fmt: skip
    meta = {b"state": encode_state(known.counters.state), b"log": encode_head(head), b"place": known.cursor}
    if known.identity is not None:
        meta[b"identity"] = encode_identity(known.identity)
    meta[b"checksum"] = _checksum(meta)
    write_index(environment, tables, known.pending, meta | format_rows())
    segments.recent.rewind()
    return meta[b"checksum"]
