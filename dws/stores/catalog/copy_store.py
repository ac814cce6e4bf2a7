"""The copy of the catalog on a host without a balancer, from which a recovery can start."""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from dws.protocol.limits import REBUILD_EPOCH_STEP
from dws.protocol.messages import Horizon, encode
from dws.protocol.names import make_version
from dws.stores.catalog.catalog_tables import (
    POSITION,
    number_key,
    put_rebuild_state,
    put_server,
    standalone_head,
    write_start,
)
from dws.stores.catalog.rebuild_state import DECISION_STEP
from dws.stores.catalog.settings_index import update_index
from dws.stores.catalog.shared_catalog_store import SharedLmdbCatalogStore
from dws.stores.interface import CopyOrigin, LogEntry, RebuildState, RememberedBatch

#: The key, in the `meta` database, of the last Horizon that the copy has reached.
_HORIZON: Final = b"horizon"
#: This key is present from the promotion of a copy on. Its value is the epoch that the promotion chose.
_PROMOTED: Final = b"promoted"


class CopyStore(SharedLmdbCatalogStore):
    """A catalog that follows the leader's feed. It keeps no pages in memory."""

    def follow(self, entries: Sequence[LogEntry], horizon: Horizon | None) -> None:
        """Durably apply the entries that follow `head`, all or none. Raises like `commit`."""
        if not entries and horizon in (None, self._horizon()):
            return
        with self._writing([decision for entry in entries for decision in entry.decisions]) as txn:
            head = self._apply_entries(txn, entries)
            if horizon is not None:
                txn.put(_HORIZON, encode(horizon), db=self._tables.meta)
        self.head = head

    def promote(self) -> None:
        """Turn the copy into a rebuilt catalog, whose balancer adds the newer writes from the web servers.

        A repeated call changes nothing. Close the store afterwards.
        """
        head, tables = self.head, self._tables
        epoch, origin = head.epoch + REBUILD_EPOCH_STEP, self._origin()
        state = RebuildState(self._wall_clock(), make_version(epoch, 0), copy=origin)
        if origin.unread and head.rebuild_state is not None:
            state = replace(state, tombstones=head.rebuild_state.tombstones)
        with self._writing([]) as txn:
            if txn.get(_PROMOTED, db=tables.meta) == number_key(head.epoch):
                return
            txn.put(_PROMOTED, number_key(epoch), db=tables.meta)
            write_start(txn, tables, standalone_head(head.cluster, epoch, rebuilt=True), head.nonce)
            txn.put(b"decision", number_key(origin.order), db=tables.meta)
            update_index(txn, tables, [])
            txn.delete(POSITION, db=tables.meta)
            put_rebuild_state(txn, tables, state)
            for server in head.servers:
                put_server(txn, tables, replace(server, is_accounted_for=False))

    def _origin(self) -> CopyOrigin:
        head, horizon = self.head, self._horizon()
        # The saved horizon may be older than the last applied writes. The batch table lists those writes.
        decode = msgspec.msgpack.Decoder(RememberedBatch).decode
        with self._environment.begin() as txn:
            versions = (decode(raw).version for _, raw in txn.cursor(db=self._tables.batches))
            decided = frozenset(filter(horizon.is_undecided, versions))
        unread = frozenset(it.number for it in head.servers if head.rebuilt and not it.is_accounted_for)
        return CopyOrigin(horizon, decided, unread, head.decision + DECISION_STEP)

    def _horizon(self) -> Horizon:
        with self._environment.begin() as txn:
            raw = txn.get(_HORIZON, db=self._tables.meta)
        return Horizon(0, []) if raw is None else msgspec.msgpack.decode(raw, type=Horizon)
