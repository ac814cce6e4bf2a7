"""The client methods for a bucket's history: looking at earlier times, undoing changes, and purging.

A `target` is a page or a folder. With a trailing slash it is only the folder.
"""

import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import groupby, islice
from math import ceil
from typing import Final

from msgspec import Struct

from dws.access.exposure import Transition
from dws.client.results import OnProgress, Progress
from dws.errors import BadRequest, Conflict, Full, NotFound, Refused, TooFewServers
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import (
    Action,
    List,
    LivePeriod,
    PageVersion,
    Record,
    Step,
    VersionList,
    Versions,
    View,
)
from dws.protocol.names import check_name, format_version
from dws.protocol.namespace import Kinds
from dws.sdk.audited import put_audited
from dws.sdk.bucket_reuse import former_apps_of, reserve_again
from dws.sdk.calls import ClientCalls
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.inputs.arguments import check_is_name, check_listing, check_version, checked_kinds, checked_time
from dws.sdk.paging import Ask, OnSkip, Pager, VersionPager, versions_of
from dws.sdk.undo_audit import PURGE_ACTION, time_text
from dws.sdk.undo_plan import UndoChange, change_for, fences_for, stages_of
from dws.sdk.undo_survey import SKEW_S, UndoResult, UndoSurvey, check_version_restore
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import AuditEntry
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import ROOT, Bucket

_PURGE_STEPS: Final = 500


class HistoryEvent(Struct, frozen=True):
    """One change of a page.

    Attributes:
        at: The Unix time on the balancer's clock, or 0 if the page predates its bucket's history.
        action: "put", "restore" (a kept version became current again) or "remove".
        page: The version that was stored, restored or removed.
    """

    at: float
    action: str
    page: PageVersion

    @property
    def is_current(self) -> bool:
        """True if this change made the page what it is now."""
        revision = self.page.revision
        return revision.is_current and self.at == revision.since and self.action != "remove"


class PurgeResult(Struct, frozen=True):
    """The versions that `purge` deleted or, in a dry run, would delete, and those that a lock protects."""

    purged: list[PageVersion]
    locked: list[PageVersion]
    warnings: list[str]


class _Coverage:
    """Tells which top-level folders have a complete history from the Unix time `at` on."""

    def __init__(self, settings: dict[str, Bucket], at: float) -> None:
        self.settings = settings
        self._at = at
        self._now = time.time()
        self._known: dict[str, bool] = {}
        if at > self._now + SKEW_S:
            raise BadRequest(f"{time_text(at)} is in the future")

    def covers(self, folder: str) -> bool:
        if folder not in self._known:
            self._known[folder] = not self._gap(folder)
        return self._known[folder]

    def require(self, prefix: str) -> None:
        """Raise Refused unless the history of the prefix, or for `/` that of any folder, reaches the time."""
        if prefix == ROOT and any(map(self.covers, self.settings)):
            return
        if gap := self._gap(folder_of(prefix)):
            raise Refused(gap)

    def _gap(self, folder: str) -> str:
        since = history_of(self.settings, folder).complete_since(self._now)
        what = ROOT if folder == ROOT else f"/{folder}/"
        if since is None:
            return f"{what} keeps no history; turn it on with `dws bucket set NAME --history 30d`"
        if self._at >= since:
            return ""
        start = time_text(ceil(since))  # rounded up, so that the printed time is inside the history
        return f"the history of {what} reaches back to {start}, and not to {time_text(self._at)}"


class HistoryCalls(ClientCalls):
    """A time is a `datetime` or seconds since 1970. Methods that take one raise Refused if the bucket's
    history does not reach back that far."""

    async def history(self, target: str, *, per_page: int = 0) -> list[HistoryEvent]:
        """Return the changes that are still on record, by page name and newest first.

        With `per_page`, return only that many of each page's newest changes, and do not fetch the others.
        """
        if type(per_page) is not int or per_page < 0:
            raise BadRequest(f"per_page must be a number of changes, or 0 for all, got {per_page!r}")
        events: list[HistoryEvent] = []
        await self._each_version(target, lambda page: events.extend(_events_of(page)), per_page=per_page)
        events.sort(key=lambda event: (event.page.name, -event.at))
        pages = groupby(events, key=lambda event: event.page.name)
        return [event for _, some in pages for event in islice(some, per_page or None)]

    async def version_at(self, name: str, at: float | datetime) -> Record:
        """Return the metadata of the version that a page had at a time. Raises NotFound if it had none."""
        check_is_name(name)
        check_name(name)
        at = checked_time("at", at)
        (await self._coverage(at)).require(name)
        reply = await versions_of(self, Versions(name, View.AT, 1, at=at, exact=True)).next()
        if not reply.versions or (record := reply.versions[0].record) is None:
            raise NotFound(f"no such page at {time_text(at)}: {name}")
        return record

    async def folders_without_history(self, at: float | datetime) -> list[str]:
        """Return the top-level folders whose history does not reach a time. `/` is the top-level files."""
        coverage = await self._coverage(checked_time("at", at))
        folders = {info.name for info in await self._sibling(ConfigCalls).buckets()} - {ROOT}
        if (await self.listing(ROOT, delimiter="/")).records:
            folders.add(ROOT)
        return sorted(folder for folder in folders if not coverage.covers(folder))

    async def _start_list(
        self, ask: Ask, prefix: str, at: float | datetime | None, kinds: Kinds | None, on_skip: OnSkip
    ) -> Pager | VersionPager:
        """Check the arguments of `list`, and return a pager that sends its requests with `ask`."""
        check_listing(LIST_MAX_ENTRIES, prefix=prefix)
        kinds = checked_kinds(prefix, kinds)
        if at is None:
            return Pager(ask, List(prefix, "", LIST_MAX_ENTRIES), kinds, on_skip)
        at = checked_time("at", at)
        coverage = await self._coverage(at)
        coverage.require(prefix if "/" in prefix[1:] else ROOT)

        async def ask_covered(request: Versions) -> VersionList:
            reply: VersionList = await ask(request)
            reply.versions = [it for it in reply.versions if coverage.covers(folder_of(it.name))]
            return reply

        return VersionPager(ask_covered, Versions(prefix, View.AT, LIST_MAX_ENTRIES, at=at), kinds, on_skip)

    async def undo(
        self, target: str, to: float | datetime, *, dry_run: bool = False, by: str = "",
        on_progress: OnProgress = None, expected: Sequence[UndoChange] | None = None,
        max_changes: int | None = None, allow_public: bool = False,
    ) -> UndoResult:  # fmt: skip
        """Bring a page or folder back to a time: restore what it had, and remove what was added since.

        No content is transferred or copied. The changes are made in atomic batches. After an interruption,
        call it again with the same time. Raises Conflict if another client changes one of the pages, and
        Refused if a lifecycle rule would remove the pages at once, if a site would lack files, or if none of
        the changed pages can be brought back.

        Args:
            expected: The changes from a dry run. Raise Conflict, and change no page, if they differ now.
            max_changes: Raise OverBound, and change no page, if there are more changes.
            allow_public: Do not raise Refused if a page would lose its password, or a release that hid it.
        """
        to = checked_time("to", to)
        coverage = await self._coverage(to)
        coverage.require(_folder_in(target))
        skipped = await self.folders_without_history(to) if target == ROOT else []
        survey = UndoSurvey(self, target, to, coverage.settings, coverage.covers, max_changes)

        async def plan() -> UndoResult:
            found = await survey.run(skipped, allow_public=allow_public)
            if expected is not None and found.changes != list(expected):
                raise Conflict(f"pages in {target} have changed since the dry run; nothing was brought back")
            return found

        result = await plan()
        if dry_run or not result.changes:
            return result
        fences: dict[str, int] = {}
        # A deploy may have changed a site before its fence was rewritten, so the plan is made again.
        while unfenced := fences_for(result.changes) - fences.keys():
            for name in sorted(unfenced):
                fences[name] = (await self.put({name: secrets.token_bytes(16)})).version
            result = await plan()
        detail = f"to {time_text(to)}, {len(result.changes):,} pages"
        result.warnings.extend(await self._log(AuditEntry(time.time(), by, "undo", target, detail)))
        await reserve_again(self, survey.former_apps)
        await self._make_changes(target, result.changes, fences, survey.transition, on_progress)
        return result

    async def _make_changes(
        self, target: str, changes: list[UndoChange], fences: dict[str, int], guards: Transition | None,
        on_progress: OnProgress,
    ) -> None:  # fmt: skip
        progress = Progress(0, len(changes), 0, None, 0, 0, "")
        # Other pages are removed only for as long as their password changes.
        removed = {change.name for change in changes if not change.version}

        def count(steps: list[Step]) -> None:
            progress.pages_done += sum(bool(step.version) or step.name in removed for step in steps)
            progress.text = steps[-1].name
            if on_progress is not None:
                on_progress(progress)

        try:
            for batches in stages_of(changes, fences, guards):
                await self._sibling(VersionCalls)._revise_all(batches, count)
        except Conflict as error:
            done = f"{progress.pages_done:,} of {len(changes):,} pages were brought back"
            raise Conflict(
                f"another client is changing {target}; {done}; stop it and retry ({error})"
            ) from None
        for name, version in fences.items():
            # If a deploy has rewritten the fence since the last change, the fence is now that deploy's.
            with suppress(Conflict):
                await self.remove([name], conditions={name: version})

    async def restore_version(
        self, name: str, version: int, *, dry_run: bool = False, allow_public: bool = False
    ) -> None:
        """Make a kept version of a page current again. `dry_run` only checks that this is possible.

        Raises NotFound for an unknown version. Raises Refused if no live server has a copy of it, or, without
        `allow_public`, if it would lack the protection that it had when it was last current.
        """
        check_version(version)
        found = await self._sibling(VersionCalls).find_version(name, version) if version else None
        if found is not None and not found.revision.is_current:
            await check_version_restore(self, found, allow_public=allow_public)
            if found.record and not dry_run:
                await reserve_again(self, await former_apps_of(self, name, [change_for(found)]))
        if not dry_run:
            await self._sibling(VersionCalls).revise([Step(Action.RESTORE, name, version)])

    async def purge(
        self, target: str, *, version: int = 0, dry_run: bool = False, bypass_governance: bool = False,
        by: str = "", on_progress: OnProgress = None,
    ) -> PurgeResult:  # fmt: skip
        """Delete the kept versions of a page or folder for good, or only `version` of a page.

        Current versions and locked ones stay. This needs the admin role. Raises NotFound for an unknown
        `version`, and BadRequest for a current one.
        """
        check_version(version)
        kept: list[PageVersion] = []
        now = await self._each_version(target, kept.append, version)
        if version and not kept:
            raise NotFound(f"no such version of {target}: {format_version(version)}")
        if version and kept[0].revision.is_current:
            raise BadRequest(f"that is the current version of {target}; remove or replace the page first")
        result = PurgeResult([], [], [])
        for page in (each for each in kept if not each.revision.is_current):
            # The lock of a version that S3 no longer lists has ended, or an admin has bypassed it.
            lock = page.revision.lock if page.revision.is_listed else None
            (result.locked if lock and lock.protects(now, bypass_governance) else result.purged).append(page)
        if dry_run or not result.purged:
            return result
        for start in range(0, len(result.purged), _PURGE_STEPS):
            steps = [
                Step(Action.PURGE, it.name, it.version) for it in result.purged[start : start + _PURGE_STEPS]
            ]
            await self._sibling(VersionCalls).revise(steps, bypass_governance=bypass_governance)
            if not start:
                # Only now is it certain that this client may purge.
                entry = AuditEntry(time.time(), by, PURGE_ACTION, target, f"{len(result.purged):,} versions")
                result.warnings.extend(await self._log(entry))
            if on_progress is not None:
                on_progress(Progress(start + len(steps), len(result.purged), 0, None, 0, 0, steps[-1].name))
        return result

    async def _log(self, entry: AuditEntry) -> list[str]:
        """Add an audit entry, or return a warning. Full disks must prevent neither a purge nor an undo."""
        try:
            await put_audited(self, {}, entry)
        except (Full, TooFewServers) as error:
            return [f"the audit log has no entry for this {entry.action}: {error}"]
        return []

    async def _coverage(self, at: float) -> _Coverage:
        return _Coverage(await self._sibling(ConfigCalls)._all_bucket_settings(), at)

    async def _each_version(
        self, target: str, take: Callable[[PageVersion], None], version: int = 0, per_page: int = 0
    ) -> float:
        """Pass a target's versions to `take`, or only `version`, and return the balancer's time.

        With `per_page`, no more of a page's versions are fetched once that many have arrived.
        """
        seen: Counter[str] = Counter()
        folder, now = _folder_in(target), 0.0
        requests = [] if version else [Versions(folder, View.ALL, LIST_MAX_ENTRIES)]
        if target != folder:
            requests.insert(0, Versions(target, View.ALL, LIST_MAX_ENTRIES, exact=True, version=version))
        elif version:
            raise BadRequest(f"a version belongs to one page, but {target} is a folder")
        for request in requests:
            pager = versions_of(self, request)
            async for reply in pager:
                now = reply.now
                for page in reply.versions:
                    take(page)
                if per_page:
                    seen.update(page.name for page in reply.versions)
                    if seen[reply.after] >= per_page:
                        if request.exact:
                            break
                        pager.skip_to(reply.after)
        return now


def _folder_in(target: str) -> str:
    """Validate a target, and return it as a folder."""
    check_is_name(target)
    if target != ROOT:
        check_name(target.removesuffix("/"))
    return target.removesuffix("/") + "/"


def _events_of(page: PageVersion) -> Iterable[HistoryEvent]:
    revision = page.revision
    periods = [*revision.earlier, LivePeriod(revision.since, revision.until, revision.was_removed)]
    for index, period in reversed(list(enumerate(periods))):
        if period.was_removed:
            yield HistoryEvent(period.until, "remove", page)
        yield HistoryEvent(period.since, "restore" if index else "put", page)
