"""Merges the pages of web servers that a rebuild did not read into the running balancer's catalog.

A merge takes the configuration first, and then the other pages in an order that exposes none. It starts from
what the catalog has, so it is simply repeated after a restart or a failed request.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from dws.access.guard_files import stage_of
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.events import Ask
from dws.balancer.history.planner import SAFE_PAGES
from dws.balancer.history.rebuilding import rebuilt_record, rebuilt_revision
from dws.balancer.members.membership import Members
from dws.balancer.members.server import Server
from dws.balancer.recovery.closure import Closure, stamp_of
from dws.catalog.catalog import Catalog
from dws.catalog.layout import MISSED, number_key, position_of
from dws.catalog.listing import revisions_of
from dws.catalog.rebuild_state import tombstone
from dws.catalog.tables import OVERLAY_BYTES, end_of
from dws.catalog.tenants import Settings
from dws.primitives.grouping import grouped
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import MANIFEST_MAX_RECORDS
from dws.protocol.messages import Manifest, ManifestPage, Record, Revision, decode_record, encode
from dws.protocol.names import MASK_64, Kind, bucket_of, kind_of, page_key
from dws.protocol.temporary_pages import expiry_after_rebuild, is_temporary
from dws.stores.interface import Decision, PageChange, RebuildState
from dws.tenancy.history import HistoryPolicy
from dws.tenancy.records import bucket_page, protects_pages

_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 1.0
#: The strays examined per step. This limits how long the balancer is busy.
_SCAN_MAX: Final = 2_000
#: The stage of the configuration, which precedes every `exposure.Stage`.
_CONFIG: Final = -1

#: A part of a merge. It yields whenever it waits for a tick, a reply or a commit.
_Steps = Iterator[Effects]
#: Stage → the (hash bucket, server number) of each part of a manifest that has missed versions.
_Sections = defaultdict[int, set[tuple[int, int]]]


class Adoption:
    """Collects one catalog update that adds the versions which a rebuild missed.

    The result is what the rebuild would have produced with them, except that every later change takes
    precedence. Each page may be passed to it once, and must have no pending write.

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


class Merging(Purpose, frozen=True):
    """Identifies a request for a part of a web server's page list that has versions to merge."""

    server: int


class _Interrupted(Exception):
    """A merge cannot continue, and must start again."""


class LateServers:
    """Runs a merge whenever a live server may hold versions that the rebuilt catalog lacks.

    Args:
        account_for: Saves that the catalog lacks none of a server's versions.
    """

    def __init__(
        self, catalog: Catalog, members: Members, decisions: CommitQueue, closure: Closure,
        account_for: Callable[[Server], Effects],
    ) -> None:  # fmt: skip
        self._catalog = catalog
        self._members = members
        self._decisions = decisions
        self._closure = closure
        self._account_for = account_for
        self._merged: dict[int, int] = {}
        """Server number → the incarnation that was last merged."""
        self._steps: _Steps | None = None
        self._resume_at = -inf
        self._reply: object = None
        self._stamped_records: dict[str, Record] = {}
        """The newest record of each bucket and site password from before the rebuild, by page name."""
        self._earlier = Settings()
        self._is_complete = True
        self._was_busy = False
        self._added = 0
        is_from_copy = closure.state is not None and closure.state.copy is not None
        self.is_recovering = is_from_copy and not any(it.is_accounted_for for it in members.by_id.values())
        """True until a catalog that began as a host's copy has the newer writes of all running servers."""

    @property
    def needs_strays(self) -> bool:
        """True while no garbage may be collected, because a merge may still put it into the catalog."""
        return self._steps is not None or self._closure.is_closed

    def tick(self, now: float) -> Effects:
        if self._steps is None and self._is_due():
            self._steps = self._merge()
        if self.is_recovering and self._steps is None and self._live():
            self.is_recovering = self._members.still_to_sync()
        return self._resume(now) if now >= self._resume_at else []

    def answered(self, reply: object, now: float) -> Effects:
        """Continue with a web server's reply, or with None after a timeout."""
        self._reply = reply
        return self._resume(now)

    def _is_due(self) -> bool:
        if self._closure.state is None or not (servers := self._live()):
            return False
        if self._closure.is_closed and self._closure.is_waived:
            return True
        late = (server for server in servers if not server.is_accounted_for)
        return any(self._merged.get(server.number) != server.incarnation for server in late)

    def _live(self) -> list[Server]:
        return [server for server in self._members.by_id.values() if server.live]

    @property
    def _state(self) -> RebuildState:
        assert self._closure.state is not None
        return self._closure.state

    def _resume(self, now: float) -> Effects:
        if self._steps is None or self._members.behind is not None:
            return []
        self._resume_at = now
        try:
            effects = next(self._steps, None)
        except _Interrupted as reason:
            self._steps, self._resume_at = self._merge(), now + _RETRY_S
            return [Log("warning", f"adding the files that the rebuild missed starts again: {reason}")]
        if effects is None:
            self._steps = None
        return effects or []

    def _merge(self) -> _Steps:
        servers = self._live()
        incarnations = {server.number: server.incarnation for server in servers}
        self._is_complete, self._was_busy, self._added = True, False, 0
        sections = yield from self._find_sections(servers)
        for page in self._catalog.tenants.protecting:
            self._note_stamped(self._catalog.pages[page].record(page))
        yield from self._merge_stage(_CONFIG, sections.pop(_CONFIG, set()))
        stamp = stamp_of(record.version for record in self._stamped_records.values())
        if stamp >= self._state.awaited_stamp or self._closure.is_waived:
            self._earlier = Settings(self._stamped_records.values())
            for stage in sorted(sections):
                yield from self._merge_stage(stage, sections[stage])
            yield from self._review()
            yield from self._finish([server for server in servers if not server.is_accounted_for])
        self._merged |= incarnations

    def _is_missed(self, server: Server, name: str, version: int) -> bool:
        copy = self._state.copy
        if copy is not None and server.number not in copy.unread and not copy.may_lack(version):
            return False
        is_old = version < self._state.first_version
        return is_old and not (
            is_temporary(name) or self._catalog.groups.find(version, position_of(name, version))
        )

    def _find_sections(self, servers: list[Server]) -> Generator[Effects, None, _Sections]:
        sections: _Sections = defaultdict(set)
        for server in servers:
            for count, (name, version) in enumerate(self._catalog.inventories[server.number].strays, 1):
                if self._is_missed(server, name, version):
                    sections[_stage(name)].add((bucket_of(version), server.number))
                if count % _SCAN_MAX == 0 or self._catalog.is_slow():
                    yield []
        return sections

    def _note_stamped(self, record: Record) -> None:
        known = self._stamped_records.get(record.name, record)
        if protects_pages(record.name) and known.version <= record.version < self._state.first_version:
            self._stamped_records[record.name] = record

    def _merge_stage(self, stage: int, sections: set[tuple[int, int]]) -> _Steps:
        catalog = self._catalog
        while not catalog.clear(MISSED):
            yield []
        for bucket, number in sorted(sections):
            yield from self._read(self._members.by_number[number], bucket, stage)
        # Newest first, so that a replaced page or a revoked key is never current, not even for a moment.
        while rows := catalog.tables.read(MISSED, end_of(MISSED), SAFE_PAGES):
            records, by_name = [decode_record(raw) for _, raw in rows], defaultdict(list)
            for record in records[: len(catalog.warm([(it.name, it.version) for it in records]))]:
                catalog.tables.put(_missed_key(record), None)
                by_name[record.name].append(record)
            adoption = self._adoption()
            for name in filter(self._is_free, by_name):
                adoption.add(name, by_name[name])
            self._is_complete &= adoption.is_complete
            yield from self._commit(adoption.decision)

    def _read(self, server: Server, bucket: int, stage: int) -> _Steps:
        """Put a stage's missed versions in one hash bucket of a server's page list into the table MISSED."""
        after = b""
        while server.live:
            self._resume_at = inf
            request = Manifest(server.incarnation, bucket, after, MANIFEST_MAX_RECORDS)
            yield [Ask(server.number, request, Merging(server.number), _TIMEOUT_S)]
            page, self._reply = self._reply, None
            if not isinstance(page, ManifestPage) or page.bucket != bucket or b"" < page.after <= after:
                break
            for record in page.records:
                if _stage(record.name) == stage and self._is_missed(server, record.name, record.version):
                    self._catalog.tables.put(_missed_key(record), encode(record))
                    self._note_stamped(record)
            if not (after := page.after):
                return
        raise _Interrupted(f"{server.name} did not send its list of files")

    def _review(self) -> _Steps:
        """Give the current pages their locks, and hide those that belong to a bucket's predecessor."""
        for name, bucket in (self._catalog.tenants.buckets | self._earlier.buckets).items():
            copy, record = self._state.copy, self._stamped_records.get(bucket_page(name))
            if copy is not None and not (record and copy.may_lack(record.version)):
                continue  # the copy's pages were written under these settings
            after, has_more = "", bool(bucket.versioning or bucket.identity.inherited_version)
            while has_more:
                pages, has_more = self._catalog.names_from(f"/{name}/", after, 2 * SAFE_PAGES)
                for some in grouped(pages, SAFE_PAGES):
                    adoption, after = self._adoption(), some[-1]
                    for page in filter(self._is_free, some):
                        adoption.review(page)
                    yield from self._commit(adoption.decision)
                if has_more:
                    yield []

    def _finish(self, late: list[Server]) -> _Steps:
        if self._was_busy:
            raise _Interrupted("some of the files were being written")
        if self._closure.is_closed:
            yield from self._commit(Decision(0, bytes(16), 0, [], [], 0.0, reopens=True))
            yield [Log("info", "the cluster no longer waits for missing settings")]
        if self._added:
            text = f"added {self._added:,} versions that the recovered catalog lacked"
            yield [Log("warning", "; ".join(filter(None, (text, self._closure.reason))))]
        if not self._is_complete:
            text = "some versions that the rebuild missed stay on the disks, but out of the catalog"
            yield [Log("warning", f"{text}; to add them, rebuild again with all web servers running")]
            return
        for server in late:
            while server.live and not server.is_accounted_for:
                yield self._account_for(server)

    def _adoption(self) -> Adoption:
        return Adoption(self._catalog, self._state, self._earlier)

    def _is_free(self, name: str) -> bool:
        """Return False, and have the merge repeated, if a write to the page is pending."""
        is_free = self._decisions.unwritten(name) is None
        self._was_busy |= not is_free
        return is_free

    def _commit(self, decision: Decision) -> _Steps:
        def persisted(number: int, now: float) -> Effects:
            self._catalog.apply(decision, self._catalog.inventories.keys(), now)
            return self._resume(now)

        if decision.puts or decision.removes or decision.history or decision.reopens:
            self._added += len(decision.puts) + len(decision.adopted)
            self._resume_at = inf
            self._closure.close_folders(decision)
            yield self._decisions.submit(decision, persisted)[1]
        elif self._catalog.is_slow() or self._catalog.tables.size_bytes > OVERLAY_BYTES:
            yield []


def _missed_key(record: Record) -> bytes:
    return MISSED + number_key(MASK_64 - record.version) + page_key(record.name)


def _stage(name: str) -> int:
    return _CONFIG if kind_of(name) is Kind.CONFIG else stage_of(name, is_removal=False)
