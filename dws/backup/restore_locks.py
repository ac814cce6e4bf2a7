"""The part of a restore that restores older versions and Object Locks.

For each batch of pages, `prepare` runs before the current versions are uploaded, and `finish` runs after
that. Both start from what the cluster has, so an interrupted or repeated restore adds no version twice.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, groupby, takewhile
from threading import Lock
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.base.manifest import BackupEntry
from dws.backup.hiding import hide, reveal
from dws.backup.listing import listed_versions
from dws.backup.restore_config import ConfigRestore
from dws.backup.restore_plan import HIDING_USER, Outcome, PlannedRestore, RestoreJob
from dws.backup.restore_versions import (
    NO_LOCK,
    UNRETAINED,
    Comparison,
    SavedPage,
    can_replace,
    is_pending,
    lacks_retention,
    lock_of,
    retention_of,
    saved_lock,
)
from dws.primitives.grouping import grouped
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import COMPLIANCE, GOVERNANCE, Action, PageVersion, Step
from dws.protocol.names import epoch_of
from dws.protocol.releases import is_state
from dws.tenancy.history import folder_of
from dws.tenancy.records import LockSettings

#: This many steps fit in one request, whatever the names and metadata of their pages.
_STEPS_MAX: Final = 200


class Prepared(Struct):
    """The state of a batch before its current versions are uploaded.

    Attributes:
        currents: The current versions that remain to be compared and uploaded.
        outcomes: The actions for all other versions, and for the locks of the current ones.
        vacant: For each page that counts as missing although an older version is current, that version.
        revived: The pages that were brought back from a version that the cluster still had.
    """

    currents: list[BackupEntry] = []
    outcomes: list[PlannedRestore] = []
    vacant: dict[str, int] = {}
    revived: set[str] = set()

    def merged(self, plan: Sequence[PlannedRestore]) -> list[PlannedRestore]:
        """Return all actions of the batch, given those for `currents`."""
        relocked = {it.entry.name for it in self.outcomes if it.entry.is_current}
        plan = [replace(it, action=Outcome.STORE) if it.entry.name in self.revived else it for it in plan]
        rest = [it for it in plan if it.action != Outcome.SAME or it.entry.name not in relocked]
        return self.outcomes + rest


class LockRestore:
    """Restores the locks and older versions of batches of pages.

    Args:
        upload: Uploads at most one version per page, and returns each page's new version number.
            It sets the action of a version that is damaged in the backup to DAMAGED.
    """

    def __init__(
        self, job: RestoreJob, config: ConfigRestore, upload: Callable[[list[PlannedRestore]], dict[str, int]]
    ) -> None:
        self._job = job
        self._config = config
        self._upload = upload
        self._hiding_lock = Lock()
        # The passwords of an interrupted restore must stay until all of its pages have been finished.
        self._hiding_batches = int(any(it.user == HIDING_USER for it in job.client.passwords()))

    @contextmanager
    def hiding(self, pages: Sequence[SavedPage]) -> Iterator[None]:
        """Keep visitors from the pages whose older versions will be current. An error leaves them hidden."""
        job = self._job
        public = [it for it in pages if not it.entries[0].is_current and self._config.has_visitors(it.name)]
        compared = self._compare(public) if job.is_admin and not job.dry_run else []
        names = [it.saved.name for it in compared if it.is_unfinished or self._plan_older(it, Prepared())]
        if not names:
            yield
            return
        with self._hiding_lock:
            self._hiding_batches += 1
            for _, alike in groupby(names, lambda name: (folder_of(name), job.prefix_of(name))):
                hide(job.client, HIDING_USER, alike)
        yield
        with self._hiding_lock:
            self._hiding_batches -= 1
            if not self._hiding_batches:
                self.reveal()

    def reveal(self) -> None:
        """Remove the temporary passwords that this restore, or an interrupted one, has set on its pages."""
        if self._job.is_admin and not self._job.dry_run:
            for prefix in self._job.prefixes or ("/",):
                reveal(self._job.client, HIDING_USER, prefix)

    def prepare(self, pages: Sequence[SavedPage]) -> Prepared:
        """Do all that precedes the upload of the current versions. Raises Conflict if a page changes."""
        prepared = Prepared()
        for page in pages:
            self._admit(page, prepared)
        compared = self._compare(pages)
        if not compared:
            return prepared
        missing = {each.saved.name: self._plan_older(each, prepared) for each in compared}
        self._strengthen_locks(compared, prepared)
        tops = {each.saved.name: each.top for each in compared}
        for index in range(0 if self._job.dry_run else max(map(len, missing.values()))):
            versions = [older[index] for older in missing.values() if index < len(older)]
            for version in versions:
                version.version = tops[version.entry.name]
            tops |= self._upload(versions)
        steps = [self._current_step(each, tops[each.saved.name], prepared) for each in compared]
        self._revise(filter(None, steps))
        return prepared

    def finish(self, pages: Sequence[SavedPage]) -> None:
        """Remove the pages whose current version is an older one, and then set the final locks."""
        compared = [] if self._job.dry_run else self._compare(pages)
        self._revise(
            Step(Action.REMOVE, it.saved.name, condition=it.top) for it in compared if it.is_unfinished
        )
        steps: list[Step] = []
        for each in compared:
            steps += (
                Step(Action.RETAIN, page.name, page.version, lock=retention_of(saved_lock(entry)))
                for entry, page in each.pairs()
                if page and is_pending(page) and not self._config.refuses_lock(entry)
            )
            steps += (
                Step(Action.RETAIN, page.name, page.version, lock=NO_LOCK)
                for page in each.listed
                if retention_of(lock_of(page)) == UNRETAINED
            )
        self._revise(steps)

    def _admit(self, page: SavedPage, prepared: Prepared) -> None:
        """Pass on a page's current version, and refuse the versions that its bucket could not keep."""
        is_compared = self._is_compared(page)
        refusal = None
        for entry in page.entries:
            if entry.is_current and (is_compared or not saved_lock(entry).protects(time.time())):
                prepared.currents.append(entry)
            elif not is_compared and (refusal := refusal or self._refusal(page)):
                action, reason = refusal
                prepared.outcomes.append(PlannedRestore(entry, action))
                self._job.warn_once(reason)

    def _is_compared(self, page: SavedPage) -> bool:
        """Return True if a page is restored version by version."""
        if self._config.object_lock(page.name) is not None:
            return True
        return not page.entries[0].is_current and self._refusal(page) is None

    def _refusal(self, page: SavedPage) -> tuple[Outcome, str] | None:
        """Return the outcome and warning if a bucket without Object Lock cannot take a page's versions."""
        bucket = folder_of(page.name)
        text = f"versions of the bucket {bucket!r} are not restored, because"
        remedy = f"restore with the admin role, or run `dws bucket set {bucket}"
        if any(saved_lock(entry) != NO_LOCK for entry in page.entries):
            reason = f"it has no Object Lock here; {remedy} --object-lock`"
            return Outcome.UNLOCKABLE, f"the locked {text} {reason}"
        if self._config.has_versioning(page.name):
            return None
        reason = f"it has no S3 versioning here; {remedy} --versioning enabled`"
        return Outcome.UNVERSIONED, f"the older {text} {reason}, and then restore with --overwrite"

    def _compare(self, pages: Sequence[SavedPage]) -> list[Comparison]:
        """Compare the pages that have older versions or Object Lock with their versions in the cluster."""
        pages = list(filter(self._is_compared, pages))
        by_bucket = defaultdict(list)
        for page in pages:
            by_bucket[folder_of(page.name)].append(page.name)
        listed: dict[str, dict[int, PageVersion]] = {page.name: {} for page in pages}
        for version in chain.from_iterable(map(self._versions_in_range, by_bucket.values())):
            if version.name in listed:
                listed[version.name][version.version] = version
        return [Comparison(page, list(listed[page.name].values())) for page in pages]

    def _versions_in_range(self, names: list[str]) -> Iterable[PageVersion]:
        """Return the versions of one bucket's pages, from the lowest of these names to the highest."""
        client, first, last = self._job.client, min(names), max(names)
        limit = min(LIST_MAX_ENTRIES, 50 + 2 * len(names))
        # A listing cannot start at a name, but only after one.
        own = takewhile(lambda page: page.name == first, listed_versions(client, first, limit=50))
        rest = listed_versions(client, f"/{folder_of(first)}/", first, limit) if last > first else ()
        return chain(own, takewhile(lambda page: page.name <= last, rest))

    def _plan_older(self, compared: Comparison, prepared: Prepared) -> list[PlannedRestore]:
        """Record the action for each older version that the cluster lacks, and return those to upload."""
        plan = []
        for entry, page in compared.pairs():
            if entry.is_current or page is not None:
                continue
            if compared.live and not self._job.overwrite:
                action = Outcome.DIFFERS
            elif not self._job.archive.has(entry.digest):
                action = Outcome.DAMAGED
            elif self._config.refuses_lock(entry):
                action = Outcome.UNLOCKABLE
            else:
                action = Outcome.WITHHELD if self._config.withholds_older(entry.name) else Outcome.STORE
            plan.append(PlannedRestore(entry, action))
        prepared.outcomes += plan
        return [version for version in plan if version.action == Outcome.STORE]

    def _strengthen_locks(self, compared: Sequence[Comparison], prepared: Prepared) -> None:
        """Give the versions that the cluster has their locks from the backup, where those are stronger."""
        steps: list[Step] = []
        bypassing: list[Step] = []
        for entry, page in chain.from_iterable(each.pairs() for each in compared):
            if page is not None:
                action = self._plan_lock(entry, page, steps, bypassing)
                if action != Outcome.SAME or not entry.is_current:
                    prepared.outcomes.append(PlannedRestore(entry, action))
        self._revise(steps)
        self._revise(bypassing, bypass_governance=True)

    def _plan_lock(
        self, entry: BackupEntry, page: PageVersion, steps: list[Step], bypassing: list[Step]
    ) -> Outcome:
        """Add the steps that give a version its lock, and return the action to report."""
        if is_pending(page):  # `finish` sets its lock
            if saved_lock(entry) == NO_LOCK:
                return Outcome.STORE
            return Outcome.WEAKER if self._config.refuses_lock(entry) else Outcome.LOCK
        have, saved, now = lock_of(page), saved_lock(entry), time.time()
        lacks_hold, lacks_period = saved.legal_hold and not have.legal_hold, lacks_retention(have, saved, now)
        if not (lacks_hold or lacks_period):
            return Outcome.SAME
        if not self._job.overwrite:
            self._job.warn_once(
                "some versions have a weaker lock than in the backup; --overwrite restores it"
            )
            return Outcome.WEAKER
        if lacks_hold:
            steps.append(Step(Action.HOLD, page.name, page.version, lock=saved))
        if not lacks_period:
            return Outcome.LOCK
        if self._config.refuses_lock(entry):
            return Outcome.WEAKER
        if not (can_replace(have, saved, now) or (saved.mode == COMPLIANCE and self._is_stand_in(page))):
            self._job.warn_once(
                f"the bucket {folder_of(page.name)!r} has versions with another retention mode than in the"
                " backup; they keep their retention, because the backup's would weaken it"
            )
            return Outcome.WEAKER
        changes_mode = have.retains(now) and have.mode != saved.mode
        if changes_mode and not self._job.is_admin:
            self._job.warn_once(
                "changing a retention from governance to compliance mode requires the admin role"
            )
            return Outcome.WEAKER
        step = Step(Action.RETAIN, page.name, page.version, lock=retention_of(saved))
        (bypassing if changes_mode else steps).append(step)
        return Outcome.LOCK

    def _is_stand_in(self, page: PageVersion) -> bool:
        """Return True if a version has the retention that a rebuild gave it in place of its own."""
        lock, default = lock_of(page), self._config.object_lock(page.name) or LockSettings()
        is_default = lock.mode == GOVERNANCE and lock.retain_until <= time.time() + default.retain_s
        return is_default and epoch_of(page.version) < self._job.rebuild_epoch

    def _current_step(self, compared: Comparison, top: int, prepared: Prepared) -> Step | None:
        """Return the step that sets the page's current version after its older versions have been restored.

        Return None if nothing has to change, or if the current version must be uploaded.
        """
        name, live = compared.saved.name, compared.live
        is_displaced = compared.is_unfinished or top != compared.top
        if (kept := self._revivable(compared)) is not None:
            prepared.revived.add(name)
            return Step(Action.RESTORE, name, kept.version, top)
        if live is None:
            if is_displaced:
                prepared.vacant[name] = top
            return None
        # Only a rebuild makes a removed version current without giving it a place in the order of changes.
        has_reappeared = not compared.saved.current and live in compared.matches and not live.revision.order
        if has_reappeared and self._job.overwrite:
            prepared.outcomes.append(PlannedRestore(compared.saved.newest, Outcome.REMOVE))
            return Step(Action.REMOVE, name, condition=top)
        return Step(Action.RESTORE, name, live.version, top) if is_displaced else None

    def _revivable(self, compared: Comparison) -> PageVersion | None:
        """Return the cluster's copy of the backup's current version, if it is to become current again."""
        entry, kept = compared.saved.current, compared.matches[-1]
        # A site's list of releases is merged with the cluster's, and checked for missing files.
        if entry is None or kept is None or is_state(entry.name) or entry.has_expired(time.time()):
            return None
        if compared.live and (compared.has_same_content or not self._job.overwrite):
            return None
        return None if self._config.guards.withholds(entry.name) else kept

    def _revise(self, steps: Iterable[Step], bypass_governance: bool = False) -> None:
        for group in () if self._job.dry_run else grouped(list(steps), _STEPS_MAX):
            self._job.client.revise(group, bypass_governance=bypass_governance)
