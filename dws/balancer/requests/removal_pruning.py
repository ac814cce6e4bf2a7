"""Forgets the oldest revoked keys, removed domains and removed certificates from the configuration.

A record stays while any web server may have an older version of it, which a rebuild would bring back.
"""

from heapq import nsmallest
from itertools import takewhile
from math import inf
from typing import Final

from dws.balancer.history.background import BackgroundWriter
from dws.balancer.members.membership import Members
from dws.catalog.catalog import Catalog
from dws.protocol.effects import Effects, Log
from dws.protocol.names import KEY_USE_PREFIX
from dws.tenancy.orders import ORDERS
from dws.tenancy.records import CERTIFICATES, AccessKey, Domain, setting_of

_REVIEW_S: Final = 60.0
#: The most pages that go with one record, including the record itself.
_PAGES_EACH: Final = 3


class RemovalPruning:
    def __init__(self, catalog: Catalog, members: Members, writer: BackgroundWriter) -> None:
        self._catalog = catalog
        self._config = catalog.tenants.config
        self._members = members
        self._writer = writer
        self._review_at = -inf

    def tick(self, now: float) -> Effects:
        if now < self._review_at or not self._config.excess_removals or not self._writer.is_ready:
            return []
        servers = self._members.by_id.values()
        if not all(server.synced for server in servers):
            return []
        self._review_at = now + _REVIEW_S
        stale = {
            name for it in servers for name in self._catalog.inventories[it.number].strays.config_names()
        }
        count = min(self._config.excess_removals, self._writer.pages_max // _PAGES_EACH)
        oldest = nsmallest(count, ((at, name) for name, at in self._config.removals.items()))
        due = takewhile(
            lambda pages: stale.isdisjoint(pages) and all(map(self._writer.is_free, pages)),
            (self._pages_of(name) for _, name in oldest),
        )
        names = sorted({name for pages in due for name in pages if name in self._catalog.current})
        done = Log("info", f"forgot {len(names):,} old records of revoked keys and removed domains")
        return self._writer.submit(names, (), [done], now)

    def _pages_of(self, name: str) -> list[str]:
        """Return a record's page, and the pages that are useless without it."""
        setting = setting_of(self._catalog.pages[name].record(name))
        if isinstance(setting, AccessKey):
            return [name, KEY_USE_PREFIX + setting.id]
        if isinstance(setting, Domain) and CERTIFICATES + setting.host in self._config.domain_of:
            return [name, CERTIFICATES + setting.host, ORDERS + setting.host]
        return [name]
