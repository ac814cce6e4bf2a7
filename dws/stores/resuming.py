"""Page store recovery: load the last index checkpoint, then replay the segment frames written after it."""

from typing import NamedTuple

import lmdb

from dws.stores.interface import Identity
from dws.stores.page_index import Counted, Edits, Live, Newer, write_down
from dws.stores.page_log import do_again
from dws.stores.page_tables import (
    Head,
    State,
    Tables,
    decode_head,
    decode_identity,
    decode_state,
    encode_head,
    encode_identity,
    encode_state,
)
from dws.stores.segments import Position, Segments


class Known(NamedTuple):
    """A page store's in-memory state. `pending` holds the index updates that are not in LMDB yet, `identity`
    is None in a new store, and `cursor` is the scrubber's position."""

    counted: Counted
    live: Live
    newer: Newer
    identity: Identity | None
    cursor: bytes


def resume(environment: lmdb.Environment, tables: Tables, segments: Segments) -> Known:
    """Load the last checkpoint and replay the frames after it.

    Raises ValueError or msgspec.DecodeError if the store is damaged, and lmdb.Error or OSError on I/O errors.
    """
    with environment.begin(db=tables.meta) as txn:
        raw_state, raw_identity, raw_head = txn.get(b"state"), txn.get(b"identity"), txn.get(b"log")
        cursor = txn.get(b"place") or b""
        changes = txn.cursor(db=tables.changes)
        oldest = int.from_bytes(changes.key()) if changes.first() else 0
    state = State() if raw_state is None else decode_state(raw_state)
    identity = None if raw_identity is None else decode_identity(raw_identity)
    head = Head() if raw_head is None else decode_head(raw_head)
    counted, live, newer = Counted(state, oldest or state.number + 1), Live(head.live), Newer()
    for frame in segments.resume(Position(head.segment, head.offset, head.number)):
        with environment.begin() as txn:
            edits = Edits(tables, txn, newer, counted, live)
            entry = do_again(frame, edits)
            counted = edits.merge()
        identity = identity if entry.identity is None else decode_identity(entry.identity)
        cursor = cursor if entry.cursor is None else entry.cursor
    return Known(counted, live, newer, identity, cursor)


def write_all_down(environment: lmdb.Environment, tables: Tables, known: Known, end: Position) -> None:
    """Write the state to LMDB, so that the next recovery replays from `end`. Raises lmdb.Error."""
    meta = {
        b"state": encode_state(known.counted.state),
        b"log": encode_head(Head(*end, known.live.by_segment)),
        b"place": known.cursor,
    }
    if known.identity is not None:
        meta[b"identity"] = encode_identity(known.identity)
    write_down(environment, tables, known.newer, meta)
