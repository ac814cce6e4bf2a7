"""Plans the catalog updates that add the versions which a rebuild missed.

The result is what the rebuild would have produced with those versions, except that every change since the
rebuild takes precedence.
"""

from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from dws.balancer.history.rebuilding import rebuilt_record, rebuilt_revision
from dws.catalog.catalog import Catalog
from dws.catalog.rebuild_state import tombstone
from dws.catalog.tenants import Settings
from dws.catalog.version_listing import revisions_of
from dws.protocol.messages import Record, Revision
from dws.protocol.temporary_pages import expiry_after_rebuild
from dws.stores.interface import Decision, PageChange, RebuildState
from dws.tenancy.history import HistoryPolicy
from dws.tenancy.records import protects_pages


class Adoption:
    """Collects one catalog update. Each page may be passed to it once, and must have no pending write.

    Args:
        earlier: The buckets as they were before the rebuild.

    Attributes:
        is_complete: False if a version was left out that may still be wanted.
    """

    def __init__(self, catalog: Catalog, state: RebuildState, earlier: Settings) -> None:
        self._catalog = catalog
        self._state = state
        self._earlier = earlier
        self.decision = Decision(0, bytes(16), 0, [], [], 0.0)
        self.is_complete = True

    def add(self, name: str, records: Iterable[Record]) -> None:
        """Add versions of one page that are not in the catalog."""
        found = sorted(filter(self._is_unpurged, records), key=lambda record: record.version)
        found = [replace(record, expires=expiry_after_rebuild(record)) for record in found]
        policy, at = self._policy(name), self._state.at
        change = PageChange(name, self._current(name), [], [])
        if found and self._becomes_current(found[-1], policy):
            self._retire(name, change, policy)
            self.decision.puts.append(newest := rebuilt_record(found.pop(), at))
            change.current = newest.version
            if revision := self._new_revision(newest.version, policy, is_current=True):
                change.revisions.append(revision)
        for record in found:
            if (revision := self._new_revision(record.version, policy, is_current=False)) is None:
                continue
            if self._state.tombstones is not None:
                change.revisions.append(revision)
                self.decision.adopted.append(record)
            else:
                self.is_complete = False
        self._record(change)

    def review(self, name: str) -> None:
        """Apply a bucket's settings to a page that the rebuild made current without knowing them."""
        if not (version := self._current(name)) or not self._is_untouched(name):
            return
        change, policy = PageChange(name, version, [], []), self._policy(name)
        if policy.is_inherited(version):
            self._retire(name, change, policy)
            self.decision.removes.append(name)
        elif self._catalog.revision_of(name) is None:
            if revision := rebuilt_revision(version, policy, self._state.at, is_current=True):
                change.revisions.append(revision)
        self._record(change)

    def _new_revision(self, version: int, policy: HistoryPolicy, *, is_current: bool) -> Revision | None:
        """Return an added version's revision. It follows the history that a copy of the catalog brought."""
        at, copy = self._state.at, self._state.copy
        revision = rebuilt_revision(version, policy, at, is_current=is_current)
        if copy is None or not (revision or (is_current and policy.is_tracked)):
            return revision
        return replace(revision or Revision(version), order=copy.order, since=at)

    def _record(self, change: PageChange) -> None:
        if change.revisions or change.purged:
            self.decision.history.append(change)

    def _policy(self, name: str) -> HistoryPolicy:
        """Return a page's policy. A record that was written in place of a missing one weakens nothing."""
        policy, earlier = self._catalog.tenants.policy_of_page(name), self._earlier.policy_of_page(name)
        inherited = max(policy.inherited_version, earlier.inherited_version)
        return replace(earlier if earlier.versioning else policy, inherited_version=inherited)

    def _current(self, name: str) -> int:
        version, _ = self._catalog.visible(name) or (0, b"")
        return version

    def _is_unpurged(self, record: Record) -> bool:
        return tombstone(record.name, record.version) not in (self._state.tombstones or ())

    def _is_untouched(self, name: str) -> bool:
        """Return True unless a write, an undo or a delete marker has changed the page since the rebuild."""
        # The current version and the newest past one have the highest orders.
        revisions = islice(revisions_of(self._catalog, name), 2)
        order = self._state.copy.order if self._state.copy else 0
        return self._current(name) < self._state.first_version and all(it.order <= order for it in revisions)

    def _becomes_current(self, record: Record, policy: HistoryPolicy) -> bool:
        name, tombstones = record.name, self._state.tombstones
        if policy.is_inherited(record.version) or not self._is_untouched(name):
            return False
        if current := self._current(name):
            return record.version > current
        if tombstones is not None:
            return tombstone(name) not in tombstones
        # Any other page may have been removed. Buckets and passwords are only ever marked as removed.
        self.is_complete &= protects_pages(name)
        return protects_pages(name)

    def _retire(self, name: str, change: PageChange, policy: HistoryPolicy) -> None:
        """End the page's current version, if it has one. A lock that it has got since the rebuild stays."""
        version, change.current = change.current, 0
        stored = self._catalog.revision_of(name)
        if version and (revision := rebuilt_revision(version, policy, self._state.at, is_current=False)):
            change.kept = version
            if self._state.copy is not None:
                known = stored or Revision(version)
                revision = replace(
                    known, until=max(known.since, revision.until), dropped_at=revision.dropped_at
                )
            change.revisions.append(replace(revision, lock=stored.lock) if stored else revision)
        elif stored:
            change.purged.append(version)
