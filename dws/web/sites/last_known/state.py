"""The last known state of a host: its catalog and its roster, as they are on its disk."""

import asyncio
import time
from collections.abc import Sequence
from itertools import islice
from math import inf
from typing import Final

from dws.access.exposure import controls_access
from dws.catalog.disk.catalog_reader import CatalogReader, change_times
from dws.catalog.disk.findings import finding
from dws.catalog.disk.freshness import NEVER, freshest
from dws.client.local_reads import unlocated
from dws.client.lookup import LocatedPage
from dws.errors import Unavailable
from dws.host.directory import HostDirectory
from dws.host.disks import default_ports, listed_ports
from dws.host.roster import Roster
from dws.protocol.messages import ServerRef
from dws.protocol.names import normalize_prefix, reserved_app_prefix
from dws.protocol.namespace import Kind, kind_of
from dws.tenancy.config import ClusterConfig
from dws.web.base.link import ClusterLink
from dws.web.sites.last_known.rules import has_expired, why_unusable
from patterns.address import Address

_RELOAD_EVERY_S: Final = 0.1
#: File times are coarse, so a second change may leave them as they are. Files are read again at these ages.
_REREAD_AFTER_S: Final = (0.02, 1.0)
_DISKS_MAX: Final = 256


class HostState:
    """What a host knows without a balancer. Call `refresh` before each use. Methods raise DwsError.

    Attributes:
        generation: Increases whenever an earlier answer may no longer hold.
        age_s: The time since the catalog was last known to be current.
        servers: The cluster's web servers. `own_servers` has the numbers of this host's.
    """

    _catalog: CatalogReader

    def __init__(self, directory: HostDirectory, link: ClusterLink) -> None:
        self.config = ClusterConfig()
        self.generation = 0
        self.age_s = 0.0
        self.app_prefixes: frozenset[str] = frozenset()
        self.servers: list[ServerRef] = []
        self.own_servers: set[int] = set()
        self._directory = directory
        self._link = link
        self._stamp: object = None
        self._loaded_at = -inf
        self._next_expiry = inf
        self._max_age_s = 0.0
        self._missed: set[str] = set()

    async def refresh(self) -> None:
        """Take in every change that reached the disk before this call, and check that the state is usable."""
        called_at, lease = time.monotonic(), self._link.lease
        while True:
            confirmed, folder = freshest(self._directory.balancer, self._directory.catalog_copy)
            if confirmed == NEVER:
                raise Unavailable("this host has no complete catalog")
            # The host's own files are replaced by renames, which change the time of its directory.
            now, times = time.time(), [*change_times(folder), self._directory.path.stat().st_ctime]
            stamp = folder, times, [now - max(times) > it for it in _REREAD_AFTER_S], lease.heard_at
            if self._stamp and now < self._next_expiry:
                if stamp == self._stamp or self._loaded_at >= called_at:
                    break
            if (wait_s := self._loaded_at + _RELOAD_EVERY_S - time.monotonic()) > 0 and self._stamp:
                await asyncio.sleep(wait_s)
            else:
                self._stamp, self._loaded_at = None, time.monotonic()
                # A balancer that has crashed on the file could not revoke its confirmation.
                if reason := finding(folder):
                    raise Unavailable(reason)
                self._load(CatalogReader(folder))
                self._stamp = stamp
        self.age_s = now - confirmed
        if reason := why_unusable(self.age_s, self._max_age_s, lease.heard_at - confirmed, self._missed):
            raise Unavailable(reason)

    def pages(self, names: Sequence[str]) -> dict[str, LocatedPage]:
        """Return the pages among `names`. Saved locations may be old, so any server may hold each page."""
        if any(map(controls_access, self._missed.intersection(names))):
            raise Unavailable("this host's catalog lacks the latest change of the site's rules")
        now, pages = time.time(), {}
        for record, restored_at in self._catalog.records(names):
            if has_expired(record, now):
                continue
            if record.expires > now:
                self._next_expiry = min(self._next_expiry, record.expires)
            pages[record.name] = unlocated(record, [it.number for it in self.servers], restored_at)
        return pages

    def _load(self, catalog: CatalogReader) -> None:
        # Imported lazily, because it loads the etcd client and the supervisor.
        from dws.host.shared_settings import PRIVATE, with_settings

        roster, rebuild = self._directory.roster(), catalog.head.rebuild_state
        if roster is None or (rebuild and (rebuild.awaited_stamp or rebuild.unconfirmed)):
            raise Unavailable("this host does not have the current settings of the cluster")
        roster = with_settings(roster, self._directory.requested_changes())
        self._max_age_s = roster.last_known_s
        private = map(normalize_prefix, filter(None, roster.settings.get(PRIVATE, "").split(",")))
        records = [it for it in catalog.settings if kind_of(it.name) is Kind.CONFIG]
        self.config = ClusterConfig(records, {*private, *self._link.calls.directory.private}, has_keys=True)
        reservations = (it.name for it in catalog.settings if kind_of(it.name) is Kind.MARKER)
        self.app_prefixes = frozenset(map(reserved_app_prefix, reservations))
        self._catalog, self._next_expiry = catalog, inf
        self._missed = self._link.lease.changed_after(catalog.decision)
        self._find_servers(roster)
        self.generation += 1

    def _find_servers(self, roster: Roster) -> None:
        """Give each server its host's address, and the port that it is known or else expected to have."""
        numbers = {it.name: it.number for it in self._catalog.head.servers}
        known = {it.name: it.endpoint for it in self._link.calls.directory.servers.values()}
        own_ports = listed_ports(self._directory)
        known_ports = {name: Address.parse(it).port for name, it in known.items()} | own_ports
        for host in roster.hosts:
            ports = dict(islice(default_ports(host.name, host.port), _DISKS_MAX)) | known_ports
            known |= {it: Address(host.address, ports[it]).endpoint for it in host.servers if it in ports}
        self.servers = [
            ServerRef(numbers[name], name, it, 0) for name, it in known.items() if name in numbers
        ]
        self.own_servers = {it.number for it in self.servers if it.name in own_ports}
