"""Page store recovery: load the index from LMDB, then replay the later commits from the segment files."""

from typing import NamedTuple

import lmdb

from dws.stores.interface import Identity
from dws.stores.pages.page_index import Edits, IndexCounters, LiveBytes, PendingIndex, write_index
from dws.stores.pages.page_log import replay_frame
from dws.stores.pages.page_tables import (
    IndexCheckpoint,
    PageTables,
    StoreState,
    decode_head,
    decode_identity,
    decode_state,
    encode_head,
    encode_identity,
    encode_state,
)
from dws.stores.pages.segments import FramePosition, Segments


class RecoveredState(NamedTuple):
    """A page store's in-memory state, as rebuilt from disk when the store is opened."""

    counters: IndexCounters
    live: LiveBytes
    pending: PendingIndex  # the index updates that are not in LMDB yet
    identity: Identity | None  # None in a new store
    cursor: bytes  # the scrubber's position


def resume(environment: lmdb.Environment, tables: PageTables, segments: Segments) -> RecoveredState:
    """Load the page index from LMDB and replay the later commits from the segment files. Raises ValueError or
    msgspec.DecodeError if the store is damaged, and lmdb.Error or OSError on I/O errors."""
    with environment.begin(db=tables.meta) as txn:
        raw_state, raw_identity, raw_head = txn.get(b"state"), txn.get(b"identity"), txn.get(b"log")
        cursor = txn.get(b"place") or b""
        changes = txn.cursor(db=tables.changes)
        oldest = int.from_bytes(changes.key()) if changes.first() else 0
    state = StoreState() if raw_state is None else decode_state(raw_state)
    identity = None if raw_identity is None else decode_identity(raw_identity)
    head = IndexCheckpoint() if raw_head is None else decode_head(raw_head)
    counters = IndexCounters(state, oldest or state.number + 1)
    live, pending = LiveBytes(head.live), PendingIndex()
    for frame in segments.resume(FramePosition(head.segment, head.offset, head.number)):
        with environment.begin() as txn:
            edits = Edits(tables, txn, pending, counters, live)
            entry = replay_frame(frame, edits)
            counters = edits.merge()
        identity = identity if entry.identity is None else decode_identity(entry.identity)
        cursor = cursor if entry.cursor is None else entry.cursor
    return RecoveredState(counters, live, pending, identity, cursor)


def write_checkpoint(
    environment: lmdb.Environment, tables: PageTables, known: RecoveredState, end: FramePosition
) -> None:
    """Save the page index to LMDB, so that recovery replays only commits after `end`. Raises lmdb.Error."""
    meta = {
        b"state": encode_state(known.counters.state),
        b"log": encode_head(IndexCheckpoint(*end, known.live.by_segment)),
        b"place": known.cursor,
    }
    if known.identity is not None:
        meta[b"identity"] = encode_identity(known.identity)
    write_index(environment, tables, known.pending, meta)
