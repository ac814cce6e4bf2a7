"""Adds the changes of history to a catalog update, before the update is submitted.

The changes are computed from the visible catalog. A write to a page with history must therefore wait until no
other write to that page is pending. Writes to other pages are not affected.

The files of a deploy that made no release get no history, and are removed when their claim expires (see
dws/deploy/store.py). A release is published after its files are stored, so a file that is older than any
version of the site's state is never affected. A stolen key therefore cannot destroy what an undo needs.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, groupby
from typing import Final, assert_never

from msgspec.structs import replace

from dws.balancer.core.clock import Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.history.editor import Moment, PageEditor, check_lockable
from dws.catalog.catalog import Catalog
from dws.catalog.listing import claims_taken_id, identified, revisions_of
from dws.catalog.tables import DamagedCatalog
from dws.errors import DwsError, OverBound
from dws.protocol.extras import with_tags, without_former_id
from dws.protocol.messages import Action, Error, ObjectLock, PutPage, Revision, Step, encode
from dws.protocol.names import FENCE, site_of
from dws.protocol.releases import blob_name, claim_name, is_blob, state_name
from dws.protocol.temporary_pages import EXPIRED
from dws.protocol.version_ids import NULL_ID
from dws.stores.interface import Decision, PageChange
from dws.tenancy.history import NO_HISTORY, HistoryPolicy
from dws.tenancy.records import SUSPENDED


def unreleased_files(catalog: Catalog, names: Iterable[str]) -> list[str]:
    """Return the pages among `names` that a deploy has uploaded, and that were never part of a release."""
    found = []
    for site, blobs in groupby(sorted(filter(is_blob, names)), site_of):
        claim = catalog.current.get(claim_name(site))
        # A rebuilt catalog may have a claim that had ended, and lack the state that ended it.
        if claim is None or claim.expires <= EXPIRED:
            continue
        claimed = {
            name: page.version
            for name in blobs
            if (page := catalog.current.get(name)) and page.modified == claim.modified
        }
        # The site's history can be long, so it is read only for the files of a failed deploy.
        if claimed:
            state_version = max((it.version for it in revisions_of(catalog, state_name(site))), default=0)
            for name, version in claimed.items():
                if version > state_version:
                    found.append(name)
    return found


class ExpiredClaims:
    """Finds the files of expired claims, a few at a time. `is_free` is False for a page being written."""

    def __init__(self, catalog: Catalog, is_free: Callable[[str], bool]) -> None:
        self._catalog = catalog
        self._is_free = is_free
        self._claim = ("", 0)
        """The name and the expiry time of the claim whose site is being searched."""
        self._after = ""

    def with_files(self, expired: list[str], limit: int) -> list[str]:
        """Return up to `limit` pages to remove now. An expired claim stays until its files are gone."""
        claims = [name for name in expired if name == claim_name(site_of(name))]
        if not claims:
            return expired
        others = [name for name in expired if name not in claims][: limit // 2]
        return list(dict.fromkeys(others + self._next_pages(claims[0], limit - len(others))))

    def _next_pages(self, claim: str, limit: int) -> list[str]:
        catalog, site = self._catalog, site_of(claim)
        if (searched := (claim, catalog.expiry_of(claim))) != self._claim:
            self._claim, self._after = searched, ""
        names, _ = catalog.names_from(blob_name(site, b""), self._after, limit - 1)
        files, fence = unreleased_files(catalog, names), site + FENCE
        if not all(map(self._is_free, (fence, state_name(site), *files))):
            return []
        self._after = names[-1] if names else ""
        if names and not files:
            return []
        # Without its fence, a stalled deploy cannot publish a release that needs these files.
        return (files or [claim]) + ([fence] if fence in catalog.current else [])


#: A catalog update is one etcd request, and etcd allows 1.5 MiB.
_DECISION_MAX_BYTES: Final = 1_500_000
#: An update of up to this many pages is below that size, whatever their names and metadata.
SAFE_PAGES: Final = 200

_NO_PAGES: Final[Mapping[str, PutPage]] = {}
#: All that decides the change of a page, apart from its past: whether it is put, the id of its policy, its
#: current revision, the requested lock, and whether it brings a version id.
_Write = tuple[bool, int, Revision | None, ObjectLock | None, bool]


class HistoryPlanner:
    def __init__(self, catalog: Catalog, decisions: CommitQueue, clock: Clock) -> None:
        self._catalog = catalog
        self._history = catalog.history
        self._decisions = decisions
        self._clock = clock

    @property
    def is_used(self) -> bool:
        """True if any page may have a history. Writes skip all further checks otherwise."""
        return bool(self._catalog.tenants.tracked or self._catalog.totals.revisions)

    def must_wait(self, names: Iterable[str], has_steps: bool = False) -> bool:
        """Return True if a write to these pages needs a plan, which cannot be made yet."""
        if not (has_steps or self.is_used):
            return False
        unwritten, is_set = self._decisions.unwritten, self._clock.is_set
        return any((unwritten(it) or not is_set) and (has_steps or self._tracked(it)) for it in names)

    def lock_error(self, pages: Iterable[PutPage]) -> Error | None:
        """Return an error if a page asks for a lock that its bucket does not allow."""
        try:
            for page in pages:
                if page.lock is not None:
                    check_lockable(page.name, self._catalog.tenants.policy_of_page(page.name), page.lock)
        except DwsError as error:
            return Error.of(error)
        return None

    def plan(
        self, decision: Decision, now: float, pages: Mapping[str, PutPage] = _NO_PAGES,
        steps: Sequence[Step] = (), bypass_governance: bool = False,
    ) -> Error | None:  # fmt: skip
        """Complete `decision` in place, or return the reason why it must not be submitted.

        Args:
            pages: The pages of which `decision` adds a new version.
            steps: Further changes, which may add removals to `decision`.
        """
        if not (steps or self.is_used) or not self._clock.is_set:
            return None
        clock = self._clock
        moment = Moment(
            self._decisions.handed + 1, decision.version, clock.wall(now), *clock.bounds(now),
            clock.doubted_s(now), bypass_governance,
        )  # fmt: skip
        try:
            self._plan_writes(decision, pages, moment)
            self._plan_steps(decision, steps, moment)
        except DamagedCatalog:
            raise
        except DwsError as error:
            return Error.of(error)
        if (
            max(len(decision.history), len(steps)) > SAFE_PAGES
            and len(encode(decision)) > _DECISION_MAX_BYTES
        ):
            text = f"the names, metadata and history of these files exceed {_DECISION_MAX_BYTES:,} bytes"
            return Error(OverBound.code, f"{text}; change at most {SAFE_PAGES} such files at once")
        return None

    def _plan_writes(self, decision: Decision, pages: Mapping[str, PutPage], moment: Moment) -> None:
        # Pages that were stored together get equal revisions, which are computed once.
        planned: dict[_Write, PageChange] = {}
        unreleased = set(unreleased_files(self._catalog, decision.removes)) if decision.removes else ()
        for index, name in enumerate(chain((record.name for record in decision.puts), decision.removes)):
            is_put = index < len(decision.puts)
            if (policy := self._tracked(name)) is None or name not in (
                pages if is_put else self._catalog.current
            ):
                continue
            if policy.object_lock is not None:
                self._catalog.check_lock(name)
            has_id = is_put and self._admit_former_id(decision, index) not in ("", NULL_ID)
            policy = NO_HISTORY if name in unreleased else policy
            current, lock = self._catalog.revision_of(name), pages[name].lock if is_put else None
            # Only suspended versioning, and a history that has been turned off, depend on past versions.
            ignores_past = (policy.is_tracked and policy.versioning != SUSPENDED) or name not in self._history
            is_like_others = ignores_past and (current or name not in self._catalog.current)
            write = (is_put, id(policy), current, lock, has_id) if is_like_others else None
            if write is None or (change := planned.get(write)) is None:
                editor = self._editor(name, policy, moment)
                if is_put:
                    editor.put(lock, has_id)
                else:
                    editor.remove(mark_absent=False)
                change = editor.change(index)
                if write is not None:
                    planned[write] = change
            decision.history.append(replace(change, page=index))

    def _admit_former_id(self, decision: Decision, index: int) -> str:
        """Return the former id of a new version. If the id is taken, remove it and return ""."""
        record = decision.puts[index]
        if (former_id := record.former_id) and claims_taken_id(self._catalog, record):
            decision.puts[index] = replace(record, packed_extra=without_former_id(record.packed_extra))
            return ""
        return former_id

    def _plan_steps(self, decision: Decision, steps: Sequence[Step], moment: Moment) -> None:
        editors: dict[str, PageEditor] = {}
        for step in steps:
            if step.name not in editors:
                policy = self._catalog.tenants.policy_of_page(step.name)
                if policy.object_lock is not None:
                    self._catalog.check_lock(step.name)
                editors[step.name] = self._editor(step.name, policy, moment)
            self._take_step(decision, editors[step.name], step)
        for name in dict.fromkeys(step.name for step in steps if step.action is Action.DELETE):
            editors[name].promote()
        for name, editor in editors.items():
            change = editor.change(name)
            if not change.current and name in self._catalog.current:
                change.page = len(decision.puts) + len(decision.removes)
                decision.removes.append(name)
            if change.revisions or change.purged:
                decision.history.append(change)

    def _take_step(self, decision: Decision, editor: PageEditor, step: Step) -> None:
        match step.action:
            case Action.CHECK:
                pass
            case Action.REMOVE:
                editor.remove(mark_absent=True)
            case Action.RESTORE:
                editor.restore(step.version)
            case Action.RELIST:
                editor.relist(step.version)
            case Action.DELETE:
                editor.delete(step.version)
            case Action.PURGE:
                editor.purge(step.version)
            case Action.DISCARD:
                if self._catalog.key_of(step.name, step.version):
                    editor.discard(step.version)
            case Action.RETAIN:
                editor.retain(step.version, step.lock)
            case Action.HOLD:
                editor.hold(step.version, step.lock.legal_hold)
            case Action.TAG | Action.IDENTIFY:
                self._plan_metadata(decision, step, editor.listed_version(step.version))
            case _:
                assert_never(step.action)

    def _plan_metadata(self, decision: Decision, step: Step, version: int) -> None:
        name = step.name
        key = self._catalog.key_of(name, version)
        assert key is not None
        record = self._catalog.pages[key].record(name)
        if step.action is Action.TAG:
            packed_extra = with_tags(record.packed_extra, step.tags)
        else:
            packed_extra = identified(self._catalog, record, step.former_id).packed_extra
        if key == name:
            decision.puts.append(replace(record, packed_extra=packed_extra))
        else:
            current, _ = self._catalog.visible(name) or (0, b"")
            decision.history.append(PageChange(name, current, [], [], retagged=(version, packed_extra)))

    def _tracked(self, name: str) -> HistoryPolicy | None:
        """Return a page's policy, or None if the page neither has a history nor gets one."""
        policy = self._catalog.tenants.policy_of_page(name)
        has_history = policy.is_tracked or self._catalog.revision_of(name) or name in self._history
        return policy if has_history else None

    def _editor(self, name: str, policy: HistoryPolicy, moment: Moment) -> PageEditor:
        version, _ = self._catalog.visible(name) or (0, b"")
        return PageEditor(name, version, self._catalog.revision_of(name), self._history, policy, moment)
