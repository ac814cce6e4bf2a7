"""The catalog store's own tables: its header, the known servers, outcomes of writes, and recent decisions.

These tables take each decision at once. The tables of the entries follow with the next checkpoint, and until
then the decision itself is stored.
"""

import math
from collections.abc import Callable, Iterator
from itertools import groupby, islice
from typing import Final

import msgspec
from msgspec import Struct

from dws.catalog.catalog import Checkpoint
from dws.catalog.disk.archive import ArchivePosition
from dws.catalog.layout import (
    HEADER,
    OUTCOME_ENDS,
    OUTCOMES,
    SERVERS,
    STARTS,
    UNAPPLIED,
    number_key,
)
from dws.catalog.rebuild_state import affects_state, state_after
from dws.catalog.tables import Overlay, Rows, end_of, scan
from dws.errors import Refused
from dws.protocol.limits import EPOCH_BITS
from dws.protocol.messages import Horizon, encode
from dws.stores.interface import (
    CatalogHead,
    Decision,
    KnownServer,
    Position,
    RebuildState,
    RememberedBatch,
    SavedTime,
)

_FIELDS: Final = HEADER + b"fields"
_REBUILD: Final = HEADER + b"rebuild"
_NONCE_MASK: Final = (1 << 63) - 1
#: A part of a decision fits in one page of the file. Larger values would need runs of free pages.
_PART_BYTES: Final = 4_000
RandomBytes = Callable[[int], bytes]

_decode_outcome = msgspec.msgpack.Decoder(RememberedBatch).decode


class HeaderFields(Struct):
    """The catalog's single values. `epoch` and `nonce` identify the last start of a balancer.

    Attributes:
        last_number: The highest number ever assigned to a web server.
        journal: The number of the last record of the journal that the file includes.
        position: How far the balancers' log in etcd has been applied, if the catalog follows one.
        horizon: In a host's copy, the writes that were undecided when it was last current.
        promoted_epoch: In a host's copy, the epoch that its promotion chose.
        archive: How much of the archive's log the file includes, if the catalog has an archive.
    """

    cluster: bytes = b""
    epoch: int = 0
    nonce: int = 0
    rebuilt: bool = False
    decision: int = 0
    last_number: int = 0
    journal: int = 0
    time: SavedTime | None = None
    position: Position | None = None
    horizon: Horizon | None = None
    promoted_epoch: int = 0
    archive: ArchivePosition | None = None


_decode_fields = msgspec.msgpack.Decoder(HeaderFields).decode


def new_nonce(random_bytes: RandomBytes) -> int:
    return int.from_bytes(random_bytes(8)) & _NONCE_MASK


def start_key(epoch: int, nonce: int) -> bytes:
    return number_key(epoch) + number_key(nonce)


def outcome_in(rows: Rows, batch: bytes) -> RememberedBatch | None:
    return _decode_outcome(raw) if (raw := rows.get(OUTCOMES + batch)) else None


class Header:
    """Reads and changes the store's tables. Call `flush` before the changes of `rows` are written."""

    def __init__(self, rows: Overlay) -> None:
        self.rows = rows
        self.fields = _decode_fields(raw) if (raw := rows.get(_FIELDS)) else HeaderFields()

    def flush(self) -> None:
        self.rows.put(_FIELDS, encode(self.fields))

    def head(self) -> CatalogHead:
        own = self.fields
        servers = [msgspec.msgpack.decode(raw, type=KnownServer) for _, raw in scan(self.rows, SERVERS)]
        return CatalogHead(
            own.cluster, own.epoch, own.nonce, own.decision, servers, own.rebuilt, own.last_number,
            self._rebuild_state(), own.time,
        )  # fmt: skip

    def _rebuild_state(self) -> RebuildState | None:
        return msgspec.msgpack.decode(raw, type=RebuildState) if (raw := self.rows.get(_REBUILD)) else None

    def put_rebuild_state(self, state: RebuildState | None) -> None:
        self.rows.put(_REBUILD, None if state is None else encode(state))

    def start(self, cluster: bytes, epoch: int, nonce: int) -> None:
        """Record a new start of a balancer. Each start has its own journal."""
        if epoch >= 1 << EPOCH_BITS:
            raise Refused(f"the catalog has run out of epochs: {epoch} does not fit in {EPOCH_BITS} bits")
        own = self.fields
        own.cluster, own.epoch, own.nonce, own.journal = cluster, epoch, nonce, 0
        self.put_start(epoch, nonce)

    def put_start(self, epoch: int, nonce: int) -> None:
        self.rows.put(STARTS + start_key(epoch, nonce), b"")

    def put_server(self, server: KnownServer) -> None:
        self.rows.put(SERVERS + number_key(server.number), encode(server))
        self.fields.last_number = max(self.fields.last_number, server.number)

    def put_outcome(self, batch: bytes, outcome: RememberedBatch) -> None:
        self.rows.put(OUTCOMES + batch, encode(outcome))
        # Round up, so that a key never expires before its outcome does.
        self.rows.put(OUTCOME_ENDS + number_key(max(0, math.ceil(outcome.forget_at))) + batch, b"")

    def outcomes(self) -> Iterator[RememberedBatch]:
        return (_decode_outcome(raw) for _, raw in scan(self.rows, OUTCOMES))

    def expired_keys(self, now: float, limit: int) -> list[bytes]:
        ends = scan(self.rows, OUTCOME_ENDS, end=number_key(max(0, math.ceil(now))))
        return [key for key, _ in islice(ends, limit)]

    def expire_outcomes(self, now: float, limit: int) -> None:
        for key in self.expired_keys(now, limit):
            # The id may have been stored again with a later expiry.
            if (outcome := outcome_in(self.rows, batch := key[9:])) and outcome.forget_at < now:
                self.rows.put(OUTCOMES + batch, None)
            self.rows.put(key, None)

    def record(self, decision: Decision, at: float) -> None:
        """Apply all of a decision that does not concern entries. It was committed at the Unix time `at`."""
        if affects_state(decision) and (state := self._rebuild_state()):
            self.put_rebuild_state(state_after(state, decision))
        if any(decision.batch):
            self.put_outcome(decision.batch, RememberedBatch(decision.version, at + decision.keep_s))
        if decision.server is not None:
            self.put_server(decision.server)
        if decision.forget:
            self.rows.put(SERVERS + number_key(decision.forget), None)
        self.fields.time = decision.time or self.fields.time
        self.fields.decision = max(self.fields.decision, decision.number)

    def put_unapplied(self, decision: Decision) -> int:
        """Store a decision if it changes entries, and return the number of bytes that it takes."""
        raw = encode(decision) if decision.changes_entries else b""
        for at in range(0, len(raw), _PART_BYTES):
            self.rows.put(
                UNAPPLIED + number_key(decision.number) + number_key(at), raw[at : at + _PART_BYTES]
            )
        return len(raw)

    def unapplied(self) -> Iterator[Decision]:
        for _, parts in groupby(scan(self.rows, UNAPPLIED), lambda row: row[0][:9]):
            yield msgspec.msgpack.decode(b"".join([raw for _, raw in parts]), type=Decision)

    def applied(self) -> int:
        """Return the last decision up to which the tables of the entries have every change."""
        first = self.rows.read(UNAPPLIED, end_of(UNAPPLIED), 1)
        return int.from_bytes(first[0][0][1:9]) - 1 if first else self.fields.decision

    def take_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Add the changes of a checkpoint, and delete the stored decisions that it includes."""
        assert checkpoint.decision <= self.fields.decision
        for key, _ in scan(self.rows, UNAPPLIED, end=number_key(checkpoint.decision + 1)):
            self.rows.put(key, None)
        # The header reads none of these rows, so its overlay need not sort them.
        self.rows.changes.update(checkpoint.changes)
