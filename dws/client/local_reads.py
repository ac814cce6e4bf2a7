"""Answers a gateway's lookups from its host's catalog, if the leader would give the same answers.

That catalog may lag behind the leader's, or have changes that the leader still hides from readers. It answers
for a name only if the lease proves that the name has not changed since the older of those two states.
"""

from math import inf
from typing import Final, NoReturn

from dws.catalog.catalog import Catalog
from dws.catalog.listing import list_versions
from dws.catalog.tables import Rows, Tables
from dws.client.lease import Lease
from dws.client.lookup import LocatedPage, Lookup
from dws.errors import DwsError, Unavailable
from dws.protocol.messages import Located, Mark, Record, VersionList, Versions

#: An outdated block of a damaged catalog can refer to a placement group that no longer exists.
_DAMAGE: Final = (DwsError, LookupError)


def unlocated(record: Record, holders: list[int], restored_at: float = 0.0) -> LocatedPage:
    """Return a page whose `holders` are a guess. The balancer is asked before a server is chosen."""
    return LocatedPage(
        record.name, record.version, record.size, record.digest, record.list_digest, holders, record,
        located_at=-inf, restored_at=restored_at,
    )  # fmt: skip


class LocalCatalog:
    """A snapshot of a host's catalog. `start` identifies the run of the balancer that last wrote to it.

    The rows must have exactly the changes up to `decision`, and must not change.
    """

    def __init__(self, rows: Rows, start: int, decision: int) -> None:
        self.start = start
        self.decision = decision
        self.catalog = Catalog((), Tables(rows), is_for_lookups=True)
        self.catalog.is_lost = _refuse


def _refuse(name: str, version: int) -> NoReturn:
    raise Unavailable("only the leader knows which versions are lost")


class LocalReads:
    """Decides which lookups the host's catalog answers. A result of None means that the balancer must."""

    def __init__(self, lease: Lease) -> None:
        self.local: LocalCatalog | None = None
        self._lease = lease
        self._shown: Mark | None = None
        """The latest state that the balancer is known to have shown to readers."""

    def learn(self, reply: Located) -> None:
        """Take in the balancer's reply to a lookup."""
        if (shown := reply.shown) is None:
            return
        self._lease.count_changes(shown)
        # A balancer reports no page as missing while it may have started from an old catalog.
        if None in reply.pages or (self._shown and self._shown.start == shown.start):
            self._shown = shown

    def needs_reply(self) -> bool:
        """Return True if a new reply to the lookup of a missing page would let the catalog answer more."""
        return self._shown != self._lease.heard

    def locate(self, names: tuple[str, ...], now: float) -> Lookup | None:
        """Look up some names. A page's `holders` are its saved locations, which may be old or missing."""
        if (lookup := self._covered(names, now)) is None or self.local is None:
            return None
        catalog = self.local.catalog
        try:
            for name in names:
                if (entry := catalog.current.get(name)) is not None:
                    holders = list(catalog.groups.subgroup_of(name, entry.version).key.holders)
                    lookup.pages[name] = unlocated(entry.record(name), holders, entry.restored_at)
        except _DAMAGE:
            return None
        return lookup

    def versions(self, request: Versions, now: float) -> VersionList | None:
        """Answer a request for the versions of one page. The reply lacks the balancer's time."""
        if self._covered((request.prefix,), now) is None or self.local is None:
            return None
        try:
            return next(list_versions(self.local.catalog, request, 0.0))
        except _DAMAGE:
            return None

    def _covered(self, names: tuple[str, ...], now: float) -> Lookup | None:
        """Return a lookup without pages, if the catalog's entries for these names are the current ones."""
        self._lease.count_lookup(now)
        local, shown, heard = self.local, self._shown, self._lease.heard
        if local is None or shown is None or heard is None:
            return None
        # The lease knows nothing about the changes of another balancer, or those that it has yet to hear of.
        if local.start != heard.start or local.decision > heard.decision:
            return None
        lookup = Lookup(names, {}, Mark(shown.start, min(local.decision, shown.decision), shown.states))
        return lookup if self._lease.proves((lookup,), now) else None
