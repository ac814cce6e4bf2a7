"""Compares an etcd member's data with that of the others, because etcd's database has no checksums."""

import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.stores.etcd.connection import Reply, base64
from dws.stores.etcd.survey import Surveyor
from patterns.address import Address

_PAGE_KEYS: Final = 12
_BYTES_PER_S: Final = 20_000
#: In an etcd range request, this value means "no limit", both as the start and as the end.
_ANY_KEY: Final = b"\0"


class _Item(Struct, frozen=True):
    key: bytes = b""
    value: bytes = b""
    mod_revision: int = 0


class _Page(Struct, frozen=True):
    kvs: tuple[_Item, ...] = ()
    more: bool = False


class Comparison:
    """An incremental comparison. Each step covers the election keys and the next part of the log."""

    def __init__(self) -> None:
        self._cursor = _ANY_KEY
        self._due_at = 0.0

    def is_outvoted(self, surveyor: Surveyor, own: Address, others: Sequence[Address]) -> bool:
        """Return True if two other voters agree on data that differs from this member's. Raises DwsError."""
        if time.monotonic() < self._due_at or len(others) < 2:
            return False
        probe = {"key": base64(_ANY_KEY)}
        headers = [surveyor.call(it, "kv/range", probe, Reply).header for it in (own, *others[:2])]
        if len({it.cluster_id for it in headers}) > 1:
            return False
        revision = min(it.revision for it in headers)

        def read(member: Address, key: bytes) -> _Page:
            body = {"key": base64(key), "range_end": base64(_ANY_KEY), "limit": _PAGE_KEYS}
            return surveyor.call(member, "kv/range", body | {"revision": revision}, _Page)

        self._due_at = time.monotonic()
        for key in sorted({_ANY_KEY, self._cursor}):
            page = read(own, key)
            if page != read(others[0], key) == read(others[1], key):
                return True
            self._due_at += sum(len(it.value) for it in page.kvs) / _BYTES_PER_S
        self._cursor = page.kvs[-1].key if page.more else _ANY_KEY
        return False
