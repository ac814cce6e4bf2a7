"""A `SharedStore` implemented on etcd."""

from collections.abc import Sequence
from typing import Any, Final, Self

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import Refused
from dws.stores.etcd.address import EtcdAddress, parse_etcd_address
from dws.stores.etcd.connection import Reply, base64, probe_read, tls_context
from dws.stores.etcd.failover import Failover
from dws.stores.shared_log import Delete, Has, Item, Put, ReadRange, Transacted, Transaction, Unchanged

_COMPACTED: Final = "has been compacted"


class _KeyValue(Struct, frozen=True):
    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class _Range(Struct, frozen=True):
    kvs: tuple[_KeyValue, ...] = ()


class _Response(Struct, frozen=True):
    response_range: _Range | None = None


class _Outcome(Reply, frozen=True):
    succeeded: bool = False
    responses: tuple[_Response, ...] = ()


class Etcd:
    """An etcd client for the state that balancers share in HA mode. It connects on the first request."""

    def __init__(self, address: EtcdAddress) -> None:
        if address.is_secure:
            tls_context(address)  # report unusable files at once
        self.address = address
        self.members = Failover(address)
        self._prefix = f"{address.prefix}/"

    @classmethod
    def parse(cls, text: str) -> Self:
        return cls(parse_etcd_address(text))

    def set_members(self, members: tuple[tuple[str, int], ...]) -> None:
        """Replace the configured members, without any I/O. The client's `MemberWatch` starts to use them."""
        self.address = replace(self.address, members=members)

    def transact(self, transaction: Transaction, timeout_s: float) -> Transacted:
        only_reads = all(isinstance(step, ReadRange) for step in transaction.then)
        may_lag = transaction.may_lag and only_reads
        then, otherwise = (
            [self._step(step, may_lag) for step in steps]
            for steps in (transaction.then, transaction.otherwise)
        )
        if not (then or otherwise or may_lag):
            # Without a read, etcd would compare against this member's possibly stale data.
            otherwise = [{"request_range": probe_read(self.address)}]
        body = {
            "compare": [self._condition(condition) for condition in transaction.conditions],
            "success": then,
            "failure": otherwise,
        }
        reply = self.members.call("kv/txn", body, _Outcome, timeout_s, may_repeat=only_reads)
        taken = transaction.then if reply.succeeded else transaction.otherwise
        ranges = [each.response_range for each in reply.responses if each.response_range is not None]
        reads = sum(isinstance(step, ReadRange) for step in taken)
        found = tuple(self._items(each.kvs) for each in ranges[:reads])
        return Transacted(reply.succeeded, reply.header.revision, found)

    def compact(self, revision: int, timeout_s: float, *, waits: bool = False) -> None:
        """Discard the values replaced before `revision`. With `waits`, return once their space is free."""
        body = {"revision": revision} | ({"physical": True} if waits else {})
        try:
            self.members.call("kv/compaction", body, Reply, timeout_s, may_repeat=True)
        except Refused as error:
            if _COMPACTED not in str(error):
                raise

    def close(self) -> None:
        self.members.close()

    # -- etcd's JSON encoding -------------------------------------------------------------------

    def _key(self, key: str) -> str:
        return base64((self._prefix + key).encode())

    def _range(self, step: ReadRange | Delete) -> dict[str, Any]:
        return {"key": self._key(step.key)} | ({"range_end": self._key(step.end)} if step.end else {})

    def _condition(self, condition: Has | Unchanged) -> dict[str, Any]:
        compare = {"key": self._key(condition.key), "result": "EQUAL"}
        if isinstance(condition, Has):
            return compare | {"target": "VALUE", "value": base64(condition.value)}
        return compare | {"target": "MOD", "mod_revision": condition.revision}

    def _step(self, step: Put | Delete | ReadRange, may_lag: bool) -> dict[str, Any]:
        if isinstance(step, Put):
            return {"request_put": {"key": self._key(step.key), "value": base64(step.value)}}
        if isinstance(step, Delete):
            return {"request_delete_range": self._range(step)}
        body = self._range(step) | {"limit": step.limit, "serializable": may_lag}
        return {"request_range": body | ({"keys_only": True} if step.keys_only else {})}

    def _items(self, found: Sequence[_KeyValue]) -> tuple[Item, ...]:
        start = len(self._prefix)
        return tuple(Item(each.key.decode()[start:], each.value, each.mod_revision) for each in found)
