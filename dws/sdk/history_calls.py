"""The client methods for a bucket's history: looking at earlier times, purging and erasing.

A `target` is a page or a folder. With a trailing slash it is only the folder.
"""

import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from functools import cache
from itertools import groupby, islice
from math import ceil
from typing import Final

from msgspec import Struct

from dws.client.results import OnProgress, Progress
from dws.errors import BadRequest, NotFound, Refused
from dws.primitives.grouping import grouped
from dws.primitives.plurals import counted
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import (
    Action,
    Erase,
    Erasing,
    LivePeriod,
    PageVersion,
    Record,
    Step,
    VersionList,
    Versions,
    View,
)
from dws.protocol.names import Kinds, check_name, format_version
from dws.runtime.spill import SpilledList
from dws.sdk.audited import log_if_possible
from dws.sdk.calls import ClientCalls
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.inputs.arguments import check_listing, check_version, checked_kinds, checked_time
from dws.sdk.paging import Ask, OnSkip, VersionPager, versions_of
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import PURGE_ACTION, AuditEntry, time_text
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import ROOT, Bucket, bucket_prefix

#: How far a time may lie in the future, because the clocks of two hosts differ.
SKEW_S: Final = 60.0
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


class PurgeReport(Struct, frozen=True):
    """The attributes of a PurgeResult, with the versions in temporary files if there are many."""

    purged: Collection[PageVersion]
    locked: Collection[PageVersion]
    warnings: list[str]


class EraseResult(Struct, frozen=True):
    """What `erase` did or, in a dry run, would do. The first three attributes are those of a PurgeResult.

    Attributes:
        erased: The web servers whose stores no longer hold any deleted version of the target.
        remains: For the other web servers, pairs of the server's name and a reason with its remedy.
    """

    purged: list[PageVersion]
    locked: list[PageVersion]
    warnings: list[str]
    erased: list[str]
    remains: list[tuple[str, str]]


class EraseReport(PurgeReport, frozen=True):
    """The attributes of an EraseResult, with the versions in temporary files if there are many."""

    erased: list[str]
    remains: list[tuple[str, str]]


class Coverage:
    """Tells which top-level folders have a complete history from the Unix time `at` on."""

    def __init__(self, settings: dict[str, Bucket], at: float) -> None:
        self.settings = settings
        self._at = at
        self._now = time.time()
        self.covers = cache(lambda folder: not self._gap(folder))
        if at > self._now + SKEW_S:
            raise BadRequest(f"{time_text(at)} is in the future")

    def require(self, prefix: str) -> None:
        """Raise Refused unless the history of the prefix, or for `/` that of any folder, reaches the time."""
        if prefix == ROOT and any(map(self.covers, self.settings)):
            return
        if gap := self._gap(folder_of(prefix)):
            raise Refused(gap)

    def _gap(self, folder: str) -> str:
        since = history_of(self.settings, folder).complete_since(self._now)
        what = bucket_prefix(folder)
        if since is None:
            return f"{what} keeps no history; turn it on with `dws bucket set NAME --history 30d`"
        if self._at >= since:
            return ""
        start = time_text(ceil(since))  # rounded up, so that the printed time is inside the history
        return f"the history of {what} reaches back to {start}, and not to {time_text(self._at)}"


async def coverage_at(client: ClientCalls, at: float) -> Coverage:
    return Coverage((await client.internal.config()).buckets, at)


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
        await each_event(self, target, events.append, per_page)
        events.sort(key=lambda event: (event.page.name, -event.at))
        pages = groupby(events, key=lambda event: event.page.name)
        return [event for _, some in pages for event in islice(some, per_page or None)]

    async def version_at(self, name: str, at: float | datetime) -> Record:
        """Return the metadata of the version that a page had at a time. Raises NotFound if it had none."""
        check_name(name)
        at = checked_time("at", at)
        (await coverage_at(self, at)).require(name)
        reply = await versions_of(self, Versions(name, View.AT, 1, at=at, exact=True)).next()
        if not reply.versions or (record := reply.versions[0].record) is None:
            raise NotFound(f"no such file at {time_text(at)}: {name}")
        return record

    async def folders_without_history(self, at: float | datetime) -> list[str]:
        """Return the top-level folders whose history does not reach a time. `/` is the top-level files."""
        coverage = await coverage_at(self, checked_time("at", at))
        folders = {info.name for info in await self.internal.sibling(ConfigCalls).buckets()} - {ROOT}
        if (await self.listing(ROOT, delimiter="/")).records:
            folders.add(ROOT)
        return sorted(folder for folder in folders if not coverage.covers(folder))

    async def _start_list_at(
        self, ask: Ask, prefix: str, at: float | datetime, kinds: Kinds | None, on_skip: OnSkip
    ) -> VersionPager:
        """Return a pager like `start_list`, but for the pages of an earlier time."""
        check_listing(LIST_MAX_ENTRIES, prefix=prefix)
        kinds = checked_kinds(prefix, kinds)
        at = checked_time("at", at)
        coverage = await coverage_at(self, at)
        coverage.require(prefix if "/" in prefix[1:] else ROOT)

        async def ask_covered(request: Versions) -> VersionList:
            reply: VersionList = await ask(request)
            reply.versions = [it for it in reply.versions if coverage.covers(folder_of(it.name))]
            return reply

        return VersionPager(ask_covered, Versions(prefix, View.AT, LIST_MAX_ENTRIES, at=at), kinds, on_skip)

    async def purge(
        self, target: str, *, version: int = 0, dry_run: bool = False, bypass_governance: bool = False,
        by: str = "", on_progress: OnProgress = None,
    ) -> PurgeResult:  # fmt: skip
        """Delete the kept versions of a page or folder for good, or only `version` of a page.

        Current versions and locked ones stay. This needs the admin role. Raises NotFound for an unknown
        `version`, and BadRequest for a current one.
        """
        report = await run_purge(
            self, target, version=version, dry_run=dry_run, bypass_governance=bypass_governance, by=by,
            on_progress=on_progress,
        )  # fmt: skip
        return PurgeResult(list(report.purged), list(report.locked), report.warnings)

    async def erase(
        self, target: str, *, version: int = 0, dry_run: bool = False, bypass_governance: bool = False,
        by: str = "", on_progress: OnProgress = None,
    ) -> EraseResult:  # fmt: skip
        """Purge like `purge`, then wait until the web servers have removed the bytes from their files.

        This includes all versions of the page or folder that were deleted earlier, so call it again after an
        interruption, or if the result has `remains`. Current and locked versions stay. So do copies under
        other names, backups, names and metadata, and the free blocks of the file systems.

        This needs the admin role.
        """
        report = await run_erase(
            self, target, version=version, dry_run=dry_run, bypass_governance=bypass_governance, by=by,
            on_progress=on_progress,
        )  # fmt: skip
        purged, locked = list(report.purged), list(report.locked)
        return EraseResult(purged, locked, report.warnings, report.erased, report.remains)

    async def _run_erasure(self, request: Erase, purged: int, on_progress: OnProgress) -> Erasing:
        # The balancer delays each reply, and gives up on a server that makes no progress.
        while True:
            state: Erasing = await self.internal.call(request)
            working = [server.name for server in state.servers if server.is_working]
            if not working:
                return state
            if on_progress is not None:
                on_progress(Progress(purged, purged, 0, None, 0, 0, f"erasing on {', '.join(working)}"))

    async def _each_version(
        self, target: str, take: Callable[[PageVersion, float], None], version: int = 0, per_page: int = 0
    ) -> None:
        """Pass a target's versions to `take`, or only `version`, each with the balancer's time.

        With `per_page`, no more of a page's versions are fetched once that many have arrived.
        """
        seen: Counter[str] = Counter()
        folder = folder_in(target)
        requests = [] if version else [Versions(folder, View.ALL, LIST_MAX_ENTRIES)]
        if target != folder:
            requests.insert(0, Versions(target, View.ALL, LIST_MAX_ENTRIES, exact=True, version=version))
        elif version:
            raise BadRequest(f"a version belongs to one file, but {target} is a folder")
        for request in requests:
            pager = versions_of(self, request)
            async for reply in pager:
                for page in reply.versions:
                    take(page, reply.now)
                if per_page:
                    seen.update(page.name for page in reply.versions)
                    seen = Counter({reply.after: seen[reply.after]})  # Only this page can continue.
                    if seen[reply.after] >= per_page:
                        if request.exact:
                            break
                        pager.skip_to(reply.after)


async def each_event(
    client: HistoryCalls, target: str, take: Callable[[HistoryEvent], None], per_page: int = 0
) -> None:
    """Pass a target's changes to `take`, by page name. `per_page` skips most of a page's older versions."""

    def take_version(page: PageVersion, now: float) -> None:
        for event in _events_of(page):
            take(event)

    await client._each_version(target, take_version, per_page=per_page)


async def run_purge(
    client: HistoryCalls, target: str, *, version: int = 0, dry_run: bool = False,
    bypass_governance: bool = False, by: str = "", on_progress: OnProgress = None,
) -> PurgeReport:  # fmt: skip
    """Purge like `HistoryCalls.purge`, without holding the versions in memory."""
    check_version(version)
    purged, locked = SpilledList(list[PageVersion]), SpilledList(list[PageVersion])

    def take(page: PageVersion, now: float) -> None:
        if not page.revision.is_current:
            # The lock of a version that S3 no longer lists has ended, or an admin has bypassed it.
            lock = page.revision.lock if page.revision.is_listed else None
            (locked if lock and lock.protects(now, bypass_governance) else purged).append(page)
        elif version:
            raise BadRequest(f"that is the current version of {target}; remove or replace the file first")

    await client._each_version(target, take, version)
    if version and not (purged or locked):
        raise NotFound(f"no such version of {target}: {format_version(version)}")
    report, done = PurgeReport(purged, locked, []), 0
    if dry_run:
        return report
    for steps in grouped((Step(Action.PURGE, it.name, it.version) for it in purged), _PURGE_STEPS):
        await client.internal.sibling(VersionCalls).revise(steps, bypass_governance=bypass_governance)
        if not done:
            # Only now is it certain that this client may purge.
            entry = AuditEntry(time.time(), by, PURGE_ACTION, target, counted(len(purged), "version"))
            await log_if_possible(client, entry, report.warnings.append)
        done += len(steps)
        if on_progress is not None:
            on_progress(Progress(done, len(purged), 0, None, 0, 0, steps[-1].name))
    return report


def folder_in(target: str) -> str:
    """Validate a target, and return it as a folder."""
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


async def run_erase(
    client: HistoryCalls, target: str, *, version: int = 0, dry_run: bool = False,
    bypass_governance: bool = False, by: str = "", on_progress: OnProgress = None,
) -> EraseReport:  # fmt: skip
    """Erase like `HistoryCalls.erase`, without holding the versions in memory."""
    erasure = secrets.token_bytes(16)
    # This checks the role before anything is purged.
    state: Erasing = await client.internal.call(Erase(erasure, ROOT, dry_run=True))
    try:
        purge = await run_purge(
            client, target, version=version, dry_run=dry_run, bypass_governance=bypass_governance, by=by,
            on_progress=on_progress,
        )  # fmt: skip
    except NotFound as error:
        if not version:
            raise
        purge = PurgeReport([], [], [f"{error}; unless it was purged earlier, check the number"])
    if not dry_run:
        entry = AuditEntry(time.time(), by, "history erase", target)
        await log_if_possible(client, entry, purge.warnings.append)
        state = await client._run_erasure(Erase(erasure, target), len(purge.purged), on_progress)
    erased = [server.name for server in state.servers if not server.remains]
    remains = [(server.name, text) for server in state.servers for text in server.remains]
    return EraseReport(purge.purged, purge.locked, purge.warnings, erased, remains)
