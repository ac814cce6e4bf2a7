"""Rations the space that full web servers reserve for control records (dws/protocol/control.py).

A customer can write such records too, by rolling back a site or tagging a bucket. Each top-level folder
therefore has an allowance. The changes that only an admin can make, or that close a bucket, need none.
"""

from collections import Counter
from collections.abc import Collection
from math import inf
from typing import Final

from dws.catalog.tenants import DiskTenants
from dws.protocol.control import reserve_cost
from dws.protocol.extras import unpack_extra
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import PutPage
from dws.protocol.names import CONFIG_PREFIX, RESERVED_PREFIX
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import KEYS, Bucket, bucket_in, bucket_named_by
from dws.tenancy.records.registry import record_kind, unstored_page

_FOLDER_BYTES: Final = 512 * KIB
_TOTAL_BYTES: Final = 2 * MIB
_PERIOD_S: Final = 86_400.0


class ControlAllowance:
    def __init__(self, tenants: DiskTenants) -> None:
        self._tenants = tenants
        self._used: Counter[str] = Counter()
        self._renew_at = -inf

    def take(self, pages: Collection[PutPage], now: float) -> bool:
        """Charge a batch of control records. Return False if it exceeds the allowance."""
        # After a stolen key is revoked, the damage must be undone, whatever the thief has used up.
        if now >= self._renew_at or any(page.name.startswith(KEYS) for page in pages):
            self._used.clear()
            self._renew_at = now + _PERIOD_S
        if any(map(self._is_exempt, pages)):
            return True
        folder = max(self._folder_of(page) for page in pages)
        cost = sum(reserve_cost(page.size, page.packed_extra) for page in pages)
        if self._used[folder] + cost > _FOLDER_BYTES or self._used.total() + cost > _TOTAL_BYTES:
            return False
        self._used[folder] += cost
        return True

    def _is_exempt(self, page: PutPage) -> bool:
        if (name := bucket_named_by(page.name)) is None:
            return page.name.startswith(CONFIG_PREFIX) and not record_kind(page.name).is_set_by_customers
        tenants = self._tenants
        if name not in tenants.buckets and tenants.is_empty(name):
            return False
        old, new = tenants.buckets.get(name) or Bucket(name), bucket_in(name, unpack_extra(page.packed_extra))
        is_shortened = history_of(tenants.buckets | {name: new}, name).keep_s < tenants.policy_of(name).keep_s
        return is_shortened or (_is_closed(new) and not _is_closed(old))

    def _folder_of(self, page: PutPage) -> str:
        """Return the folder that pays for a page. Logs and folders without pages share the name ""."""
        name, kind = page.name, record_kind(page.name)
        if setting := kind.read(unstored_page(name, page.packed_extra)):
            name = min(kind.covers(setting), default=name)
        folder = bucket_named_by(name) if name.startswith(RESERVED_PREFIX) else folder_of(name)
        return folder if folder and not self._tenants.is_empty(folder) else ""


def _is_closed(bucket: Bucket) -> bool:
    return bucket.public is False and not bucket.opened_prefixes
