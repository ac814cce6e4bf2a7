"""Garbage collection: deletes strays, the page versions that a web server stores but the catalog lacks.

Deleting needs a positive reason: a decision that removed the version, or an upload that is known to have
failed. Any other version may be missing because the catalog is damaged. It stays until the whole catalog has
passed a check that began after the version was found missing.

A stray is kept while its upload may still commit, while it is younger than the `garbage_s` setting, or if it
was written after this copy of the catalog was made, by a later run of the balancer. After --rebuild, a server
that the rebuild did not read also keeps its strays from before, because one may be the only trace of a page.
That does not apply to deploy locks and multipart parts, nor, in a bucket without history, to a page of which
the catalog has a newer version. A running backup keeps strays too; see version_claims.py.
"""

from collections.abc import Callable
from itertools import chain, islice
from math import inf

from msgspec import Struct

from dws.balancer.core.catalog_checks import CatalogChecks
from dws.balancer.core.jobs import JobDispatcher
from dws.balancer.members.server import Server
from dws.balancer.replication.version_claims import VersionClaims
from dws.catalog.catalog import Catalog
from dws.catalog.footprint import Footprint
from dws.catalog.inventory import StoredVersion, Stray
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_PAGES, REBUILD_EPOCH_STEP
from dws.protocol.messages import Dropped
from dws.protocol.names import epoch_of
from dws.protocol.temporary_pages import is_temporary
from dws.stores.interface import CatalogHead

#: The maximum garbage candidates examined per server at a time. This limits how long the balancer is busy.
_SWEEP_MAX = 2_000
#: The pause after a pass, for each stray that it has left. Waiting strays then cost little time.
_PAUSE_PER_STRAY_S = 1e-4
#: A pass that leaves `_MANY_STRAYS` is repeated at most this often per grace period. A smaller pass is
#: repeated proportionally more often, but counts as at least `_FEW_STRAYS`.
_PASSES_MAX = 30
_MANY_STRAYS = 1_000
_FEW_STRAYS = 250


class _Pass(Struct):
    """The progress of one pass over a server's strays. It begins at `due_at`, and continues at `position`."""

    due_at: float = -inf
    position: bytes = b""
    spared: int = 0


class GarbageCollector:
    """Deletes page versions that web servers store but the catalog does not list."""

    def __init__(
        self,
        catalog: Catalog,
        dispatcher: JobDispatcher,
        head: CatalogHead,
        config: Config,
        is_open: Callable[[int], bool],
        has_failed: Callable[[int], bool],
        checks: CatalogChecks,
        claims: VersionClaims,
    ) -> None:
        self._catalog = catalog
        self._dispatcher = dispatcher
        self._head = head
        self._config = config
        # Tests whether the upload with this version may still commit.
        self._is_open = is_open
        self._has_failed = has_failed
        self._checks = checks
        self._claims = claims
        self._serial = 0
        self._dropping: dict[int, dict[int, list[StoredVersion]]] = {}  # by server and serial
        self._passes: dict[int, _Pass] = {}  # by server
        self.spared: dict[int, int] = {}
        """Server → how many page versions on it are missing from the catalog but kept, because they may be
        valid: they predate the catalog's rebuild, or were written after this copy of it was made."""

    def sweep(self, server: Server, decision: int, now: float) -> None:
        """Send a job to delete one web server's garbage. The server's page list must be in sync."""
        number = server.number
        this = self._passes.setdefault(number, _Pass())
        if self._is_busy(number) or now < this.due_at or self._catalog.tables.is_full:
            return
        catalog, found_by = self._catalog, now - self._config.garbage_s
        remaining = catalog.inventories[number].strays.scan(this.position)
        strays = list(islice(catalog.paced(remaining), _SWEEP_MAX))
        old = [it for it in strays if it.found_at <= found_by]
        old = self._claims.unclaimed(server, old, now)
        catalog.read_ahead(Footprint([stray.copy for stray in old]))
        due: list[StoredVersion] = []
        unexamined = iter(old)
        for stray in catalog.paced(unexamined):
            if self.is_spared(server, *stray.copy):
                this.spared += 1
            elif not self.is_wanted(*stray.copy) and self._checks.has_passed(self.check_for(number, stray)):
                due.append(stray.copy)
                if len(due) == BATCH_MAX_PAGES:
                    break
        this.position = next((stray.position for stray in chain(unexamined, remaining)), b"")
        if not this.position:
            left = len(catalog.inventories[number].strays) - len(due)
            self._passes[number] = _Pass(now + self._pause_s(left))
            self.spared[number] = this.spared
        self.drop(number, due, decision)

    def check_for(self, number: int, stray: Stray) -> int:
        """Return the check that must pass before an unwanted stray is deleted from a server, or else 0."""
        if stray.check is not None:
            return stray.check
        if self._has_failed(stray.copy[1]):
            return 0
        self._catalog.inventories[number].strays.set_check(stray, check := self._checks.request())
        return check

    def drop(self, number: int, due: list[StoredVersion], decision: int) -> None:
        """Send a job to delete this garbage, unless the web server is still busy with the previous one."""
        if due and not self._is_busy(number):
            self._serial += 1
            self._dropping.setdefault(number, {})[self._serial] = due
            records = [Dropped(*copy) for copy in due]
            self._dispatcher.drop(number, ("drop", self._serial), records, decision)

    def reported(self, number: int) -> None:
        """Mark delete jobs as done once the web server has reported all their page versions deleted."""
        drops = self._dropping.get(number, {})
        # A record that is neither visible nor in an open batch can never become a replica again.
        strays = self._catalog.inventories[number].strays.keys()
        for serial, copies in list(drops.items()):
            if strays.isdisjoint(copies):
                del drops[serial]
                self._dispatcher.done(number, ("drop", serial))

    def is_wanted(self, name: str, version: int) -> bool:
        """Return True if `version` is current, kept or being uploaded. Its replicas are never garbage, even
        if their digest differs from the catalog's, because the catalog may be the one that is corrupt."""
        return self._is_open(version) or self._catalog.key_of(name, version) is not None

    def is_spared(self, server: Server, name: str, version: int) -> bool:
        """Return True if a version that the catalog lacks must stay, because it may still be valid."""
        return epoch_of(version) > self._head.epoch or self._from_before_rebuild(server, name, version)

    def _pause_s(self, strays: int) -> float:
        grace_s = self._config.garbage_s
        shortest_s = grace_s / _PASSES_MAX * min(1, max(strays, _FEW_STRAYS) / _MANY_STRAYS)
        return min(max(strays * _PAUSE_PER_STRAY_S, shortest_s), grace_s)

    def _is_busy(self, number: int) -> bool:
        return bool(self._dropping.get(number)) or not self._dispatcher.has_room(number)

    def _from_before_rebuild(self, server: Server, name: str, version: int) -> bool:
        catalog = self._catalog
        if not self._head.rebuilt or server.is_accounted_for or is_temporary(name):
            return False
        visible = catalog.visible(name)
        is_wanted = catalog.tenants.policy_of_page(name).keeps_versions
        superseded = visible is not None and visible[0] > version and not is_wanted
        # A rebuild raises the balancer's start count (epoch) by REBUILD_EPOCH_STEP: see the upper bits.
        older = epoch_of(version) // REBUILD_EPOCH_STEP < self._head.epoch // REBUILD_EPOCH_STEP
        return older and not superseded

    def count(self) -> int:
        return sum(len(inventory.strays) for inventory in self._catalog.inventories.values())
