"""The rules by which a write changes the history of one page. Every write to such a page goes through them.

A version is in one of three states, and a delete marker is always in the second:

| state | who sees it | how it leaves the state |
| --- | --- | --- |
| current | everyone | it is replaced or removed, or deleted by its S3 version id |
| listed | S3 clients of a versioned bucket | it is deleted by its version id or by a lifecycle rule |
| dropped | only the bucket's history | it is purged when the history period ends, or by an admin |

Without S3 versioning a version skips the second state, and without a history period it skips the third. Any
version can be restored, which makes it current again. A locked version is never dropped or purged.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from heapq import merge
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.catalog.history_index import DiskHistoryIndex, rank_of
from dws.catalog.layout import LISTED, NULLS
from dws.errors import BadRequest, Locked, NotFound, Refused
from dws.protocol.limits import PERIODS_MAX, TIME_MAX
from dws.protocol.messages import NULL_VERSION, LivePeriod, ObjectLock, Revision
from dws.protocol.names import format_version
from dws.stores.interface import PageChange
from dws.tenancy.history import PENDING, HistoryPolicy, removed_during_upload
from dws.tenancy.records import ENABLED

_NO_LOCK: Final = ObjectLock()


class Moment(Struct, frozen=True):
    """What all pages of one catalog change share.

    Attributes:
        order: The number of the catalog change.
        version: The version of the pages and delete markers that it adds.
        wall: The Unix time that the clock shows.
        earliest: The time against which locks are checked. It is earlier than `latest` after a clock jump.
        latest: The time that revisions record. Retention, history periods and lifecycle ages count from it.
        doubted_s: For how much longer the clock is not trusted.
    """

    order: int
    version: int
    wall: float
    earliest: float
    latest: float
    doubted_s: float = 0.0
    bypass_governance: bool = False


def check_lockable(name: str, policy: HistoryPolicy, lock: ObjectLock | None = None) -> None:
    """Raise Refused unless the bucket of the page `name` has Object Lock, or `lock` does not need that."""
    if policy.object_lock is None and not (lock == PENDING and policy.versioning):
        advice = "turn it on with `dws bucket set NAME --object-lock`"
        raise Refused(f"cannot lock {name}: its bucket does not have Object Lock; {advice}")


class PageEditor:
    """Collects the changes that one write makes to one page, without changing the catalog.

    Its methods raise a DwsError if the change is not allowed.

    Args:
        version: The page's current version, or 0.
        current: The revision of that version, or None if the catalog has none.
        history: Has the page's other revisions.
    """

    __slots__ = (
        "_before", "_current", "_edited", "_history", "_moment", "_name", "_policy", "_searched", "_stored",
    )  # fmt: skip

    def __init__(
        self, name: str, version: int, current: Revision | None, history: DiskHistoryIndex,
        policy: HistoryPolicy, moment: Moment,
    ) -> None:  # fmt: skip
        self._name = name
        self._before = version
        self._stored = current
        self._current = current or (Revision(version) if version else None)
        self._history = history
        self._policy = policy
        self._moment = moment
        self._edited: dict[int, Revision | None] = {}
        """The new revisions by version. None stands for a purged one."""
        self._searched: Revision | None = None
        """The oldest revision that the search for a listed version has skipped. The next search starts after
        it. Only delete markers and versions in `_edited` are skipped."""

    def put(self, lock: ObjectLock | None, has_id: bool = False) -> None:
        """Make the write's new version current. `has_id` is True if it has a former id other than `null`."""
        policy, moment = self._policy, self._moment
        if policy.is_inherited(moment.version):
            raise removed_during_upload(self._name)
        if lock is not None:
            check_lockable(self._name, policy, lock)
        default = policy.object_lock
        if default is not None and default.mode and not (lock and lock.mode):
            retain_until = min(float(TIME_MAX), default.retain_until(moment.latest))
            lock = replace(lock or _NO_LOCK, mode=default.mode, retain_until=retain_until)
        # Restored and imported versions must not replace each other while versioning is suspended.
        is_null = policy.versioning != ENABLED and lock != PENDING and not (has_id and policy.versioning)
        self._end_current(was_removed=False, for_null=is_null)
        self._current = replace(self._new_revision(lock=lock), is_null=is_null)
        if policy.is_tracked or self._name in self._history or any(self._edited.values()):
            self._edited[moment.version] = self._current

    def remove(self, *, mark_absent: bool) -> None:
        """Remove the page. With `mark_absent`, a page that does not exist also gets a delete marker."""
        if self._current is None and not mark_absent:
            return
        self._end_current(was_removed=True, for_null=self._policy.versioning != ENABLED)
        if self._policy.versioning:
            self._edited[self._moment.version] = self._new_revision(is_marker=True)

    def restore(self, version: int) -> None:
        """Make a kept version current again. It keeps its version number and its lock."""
        revision = self._content(version, must_be_listed=False)
        if revision.is_current:
            return
        self._policy.check_own(revision.version, "this version")
        is_null = revision.is_null if revision.is_listed else self._policy.versioning != ENABLED
        self._end_current(was_removed=False, for_null=is_null and not revision.is_listed)
        self._activate(replace(revision, is_null=is_null))

    def relist(self, version: int) -> None:
        """Put a dropped version back into S3's list. The page keeps its current version, or stays removed."""
        revision = self._content(version, must_be_listed=False)
        if revision.is_listed:
            return
        self._policy.check_own(revision.version, "this version")
        if not self._policy.versioning:
            raise Refused(f"cannot list {self._text(revision)} again: its bucket has no S3 versioning")
        is_null = revision.is_null and self._find(NULL_VERSION) is None
        self._edited[revision.version] = replace(revision, dropped_at=0.0, is_null=is_null)
        self._stay_removed()

    def delete(self, version: int) -> None:
        """Take a version or delete marker out of S3's list. Deleting one that is not there does nothing."""
        revision = self._find(version)
        if revision is not None and revision.is_listed:
            self._check_unlocked(revision)
            self._drop(self._end(revision, was_removed=True) if revision.is_current else revision)

    def purge(self, version: int) -> None:
        """Forget a version that is not current. Purging one that is not there does nothing."""
        revision = self._find(version)
        if revision is None:
            return
        if revision.is_current or revision.is_marker:
            what = "a delete marker" if revision.is_marker else "current; remove or replace the file first"
            raise BadRequest(f"cannot purge {self._text(revision)}: it is {what}")
        # A dropped version's lock has ended or was bypassed. It applies again if the version is restored.
        if revision.is_listed:
            self._check_unlocked(revision)
        self._edited[revision.version] = None
        if revision.is_listed and not self._lists_content():
            self._edited |= dict.fromkeys([marker.version for marker in self._listed()])

    def discard(self, version: int) -> None:
        """Forget a lost version, and leave all others as they are. A locked one only stops being current."""
        if (revision := self._find(version)) is None:
            return
        if revision.is_current:
            self._end(revision, was_removed=True)
        if not (revision.is_listed and revision.lock and revision.lock.protects(self._moment.earliest)):
            self.purge(version)
        if self._policy.versioning:
            self._stay_removed()

    def retain(self, version: int, wanted: ObjectLock) -> None:
        """Set a version's retention period. One that is in force can only be extended."""
        if wanted == _NO_LOCK and (marked := self._find(version)) and marked.lock == PENDING:
            self._set_lock(marked, _NO_LOCK)
            return
        revision, moment = self._lockable(version), self._moment
        lock = revision.lock or _NO_LOCK
        is_extension = wanted.mode == lock.mode and wanted.retain_until >= lock.retain_until
        if not is_extension and lock.retains(moment.earliest, moment.bypass_governance):
            raise Locked(f"{self._retention_text(revision, lock)}; the retention can only be extended")
        self._set_lock(revision, replace(wanted, legal_hold=lock.legal_hold))

    def hold(self, version: int, legal_hold: bool) -> None:
        revision = self._lockable(version)
        self._set_lock(revision, replace(revision.lock or _NO_LOCK, legal_hold=legal_hold))

    def listed_version(self, version: int) -> int:
        """Return the number of a version that S3 lists. 0 stands for the current one."""
        return self._content(version, must_be_listed=True).version

    def promote(self) -> None:
        """Make the newest listed version current, if deletions have left it on top of S3's list."""
        if self._current is None and self._policy.versioning:
            newest = next(self._listed(), None)
            if newest is not None and not newest.is_marker:
                self._activate(newest)

    def change(self, page: int | str) -> PageChange:
        """Return the collected changes. `page` is how the catalog update refers to this page."""
        before, current = self._before, self._current.version if self._current else 0
        revisions = [each for each in self._edited.values() if each is not None]
        purged = [
            version
            for version, each in self._edited.items()
            if each is None and (self._stored if version == before else self._past(version))
        ]
        kept = before if before != current and self._edited.get(before) is not None else 0
        restored_at = 0.0 if current in (0, before, self._moment.version) else self._moment.latest
        return PageChange(page, current, revisions, purged, kept, restored_at)

    def _stay_removed(self) -> None:
        """Add a delete marker if S3 clients would otherwise take a noncurrent version for the page."""
        if self._current is None and (newest := next(self._listed(), None)) and not newest.is_marker:
            self._edited[self._moment.version] = replace(self._new_revision(is_marker=True), is_null=False)

    def _new_revision(self, *, lock: ObjectLock | None = None, is_marker: bool = False) -> Revision:
        moment = self._moment
        return Revision(
            moment.version, moment.order, moment.latest, moment.latest if is_marker else 0.0,
            is_null=self._policy.versioning != ENABLED, is_marker=is_marker, lock=lock,
            is_clock_doubted=moment.doubted_s > 0, page_since=self._page_since(),
        )  # fmt: skip

    def _page_since(self) -> float | None:
        """Return since when the page had existed before this write, or None if it did not exist."""
        if (stored := self._stored) is None:
            return 0.0 if self._before else None
        return stored.since if stored.page_since is None else stored.page_since

    def _end_current(self, *, was_removed: bool, for_null: bool) -> None:
        """End the current version. If a null version or marker follows it, drop the one that S3 lists."""
        ended = self._current and self._end(self._current, was_removed=was_removed)
        if not self._policy.versioning:
            replaced = ended
        else:
            replaced = self._find(NULL_VERSION) if for_null else None
        if replaced is None:
            return
        if replaced.lock is not None and replaced.lock.protects(self._moment.earliest):
            # A lock outlasts its bucket's settings, even if an administrator has overwritten them.
            self._edited[replaced.version] = replace(replaced, is_null=False)
        else:
            self._drop(replaced)

    def _end(self, current: Revision, *, was_removed: bool) -> Revision:
        moment = self._moment
        ended = replace(
            current, until=moment.latest, was_removed=was_removed, is_clock_doubted=moment.doubted_s > 0
        )
        self._current, self._edited[ended.version] = None, ended
        return ended

    def _drop(self, revision: Revision) -> None:
        is_kept = self._policy.keep_s and not revision.is_marker
        self._edited[revision.version] = (
            replace(revision, dropped_at=self._moment.latest) if is_kept else None
        )

    def _activate(self, revision: Revision) -> None:
        moment = self._moment
        periods = (LivePeriod(revision.since, revision.until, revision.was_removed),)
        earlier = self._trimmed_periods(revision.earlier + periods) if revision.earlier else periods
        self._current = self._edited[revision.version] = Revision(
            revision.version, moment.order, moment.latest, is_null=revision.is_null, lock=revision.lock,
            earlier=earlier, is_clock_doubted=moment.doubted_s > 0, page_since=self._page_since(),
        )  # fmt: skip

    def _trimmed_periods(self, periods: tuple[LivePeriod, ...]) -> tuple[LivePeriod, ...]:
        complete_since = self._policy.complete_since(self._moment.earliest) or 0.0
        periods = tuple(period for period in periods if period.until > complete_since)
        if len(periods) <= PERIODS_MAX:
            return periods
        # The oldest periods stay, so that a flood of changes cannot erase the time before it.
        return periods[: PERIODS_MAX // 2] + periods[-PERIODS_MAX // 2 :]

    def _set_lock(self, revision: Revision, lock: ObjectLock) -> None:
        self._edited[revision.version] = locked = replace(revision, lock=None if lock == _NO_LOCK else lock)
        if revision.is_current:
            self._current = locked

    def _past(self, version: int) -> Revision | None:
        return entry.revision if (entry := self._history.get(self._name, version)) else None

    def _listed(self, table: bytes = LISTED) -> Iterator[Revision]:
        """Yield the versions and delete markers that S3 would list now, newest first.

        With the table NULLS, this skips the unchanged ones that have a version id of their own.
        """
        if self._current is not None:
            yield self._current
        edited = [it for it in self._edited.values() if it and it.is_listed and not it.is_current]
        stored = self._history.newest_first(self._name, table)
        unchanged = (entry.revision for entry in stored if entry.version not in self._edited)
        yield from merge(sorted(edited, key=rank_of), unchanged, key=rank_of)

    def _lists_content(self) -> bool:
        """Return True if S3 would list a version. Each search continues where the last one ended."""
        if self._current is not None:
            return True
        for entry in self._history.newest_first(self._name, LISTED, self._searched):
            if not entry.revision.is_marker and entry.version not in self._edited:
                return True
            self._searched = entry.revision
        return any(it and it.is_listed and not it.is_marker for it in self._edited.values())

    def _find(self, version: int) -> Revision | None:
        if version == NULL_VERSION:
            # Only a search by version verifies that the entry and its lock are up to date.
            return next((self._find(each.version) for each in self._listed(NULLS) if each.is_null), None)
        if self._current is not None and version in (0, self._current.version):
            return self._current
        return self._edited[version] if version in self._edited else self._past(version)

    def _content(self, version: int, *, must_be_listed: bool) -> Revision:
        revision = self._find(version)
        if revision is None or revision.is_marker or (must_be_listed and not revision.is_listed):
            wanted = {0: "current", NULL_VERSION: "null"}.get(version) or format_version(version)
            raise NotFound(f"no such version of {self._name}: {wanted}")
        return revision

    def _lockable(self, version: int) -> Revision:
        check_lockable(self._name, self._policy)
        return self._content(version, must_be_listed=True)

    def _check_unlocked(self, revision: Revision) -> None:
        lock, moment = revision.lock, self._moment
        if lock is None or not lock.protects(moment.earliest, moment.bypass_governance):
            return
        if lock.legal_hold:
            raise Locked(f"{self._text(revision)} is locked by a legal hold")
        raise Locked(self._retention_text(revision, lock))

    def _retention_text(self, revision: Revision, lock: ObjectLock) -> str:
        until = datetime.fromtimestamp(lock.retain_until, UTC)
        text = f"{self._text(revision)} is locked in {lock.mode} mode until {until:%Y-%m-%d %H:%M:%S} UTC"
        if lock.retain_until > self._moment.wall:
            return text
        wait = f"{self._moment.doubted_s:,.0f} s"
        return f"{text} (the balancer does not trust its clock for at least {wait}; see `dws doctor`)"

    def _text(self, revision: Revision) -> str:
        return f"version {format_version(revision.version)} of {self._name}"
