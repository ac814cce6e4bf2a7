"""The client methods that undo changes."""

import secrets
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import chain, islice

from msgspec.structs import replace

from dws.access.guard_files import Stage, can_protect
from dws.bulk.claim import earlier_run
from dws.bulk.edits import AnyEdit
from dws.bulk.executor import EditPlan, Stages, execute
from dws.bulk.record import BulkChange
from dws.bulk.review import NewGuards, Review
from dws.bulk.undo.guards import unreviewed_files
from dws.bulk.undo.plan import UndoChange, are_same, change_for, fences_for, schedule_of
from dws.bulk.undo.survey import UndoReport, UndoResult, UndoSurvey, check_version_restore, former_apps_of
from dws.client.results import OnProgress, Progress
from dws.errors import Conflict
from dws.hazards import ALLOW_PUBLIC, Consent, require_accepted
from dws.primitives.plurals import counted
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import Action, Step
from dws.protocol.names import is_in_releases, site_of
from dws.protocol.releases import is_state
from dws.runtime.spill import SpilledMap
from dws.sdk.bucket_reuse import reserve_again
from dws.sdk.calls import ClientCalls
from dws.sdk.history_calls import HistoryCalls, coverage_at, folder_in
from dws.sdk.inputs.arguments import check_version, checked_time
from dws.sdk.publication import StoredFile, secret_hazards_among
from dws.sdk.transport.hosts_behind import require_in_force
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import time_text
from dws.tenancy.records import ROOT


class _Undo(EditPlan):
    def __init__(
        self, change: BulkChange, to: float, survey: UndoSurvey, result: UndoReport,
        plan_again: Callable[[], Awaitable[UndoReport]],
    ) -> None:  # fmt: skip
        super().__init__(change)
        self.undone_to, self.result, self._survey, self._plan_again = to, result, survey, plan_again
        self.warnings: list[str] = []
        self.warn, self.protects = self.warnings.append, survey.protects

    @property
    def is_large(self) -> bool:
        first = list(islice(self.result.changes, BATCH_MAX_PAGES))
        return not schedule_of(first, dict.fromkeys(fences_for(first), 0)).fits_one_batch(*Stage)

    async def stages(self, client: ClientCalls) -> Stages:
        fences: dict[str, int] = {}
        # A deploy may have changed a site before its fence was rewritten, so the plan is made again.
        while unfenced := fences_for(self.result.changes) - fences.keys():
            for name in sorted(unfenced):
                fences[name] = (await client.put({name: secrets.token_bytes(16)})).version
            self.result = await self._plan_again()
        if changes := self.result.changes:
            self.audit = "undo", f"to {time_text(self.undone_to)}, {counted(len(changes), 'file')}"
        await reserve_again(client, self._survey.former_apps)
        self.edits = await client.internal.runner.offload(schedule_of, changes, fences, self._survey.readers)
        for stage in Stage:
            yield self.edits.batches(stage)
        for name, version in fences.items():
            # If a deploy has rewritten the fence since the last change, the fence is now that deploy's.
            with suppress(Conflict):
                await client.remove([name], conditions={name: version})


async def _require_harmless(
    client: ClientCalls, target: str, changes: Collection[UndoChange], consent: Consent
) -> None:
    """Raise Unsafe if some changes would publish a secret, or a release would hide them from visitors."""
    review = await Review.start(client, NewGuards())
    is_page = any(it.name == target for it in islice(changes, 1))
    folder = (target.rpartition("/")[0] if is_page else target.removesuffix("/")) + "/"
    pages = (it for it in changes if it.version and not (it.is_relisted or is_in_releases(it.name)))
    # A change has no digest, so its name takes that place.
    files = ((it.name, StoredFile(it.name, it.name.encode(), it.size_bytes, "", it.version)) for it in pages)
    sites = [site_of(it.name) for it in changes if is_state(it.name) and it.version]
    planned = SpilledMap(list[tuple[str, int]], ((it.name, it.version) for it in changes)) if sites else {}
    released = [it for site in sites for it in (await unreviewed_files(client, site, planned)).items()]
    served = (it for it in chain(files, released) if any(review.served([it[0]])))
    hazards = await secret_hazards_among(client, folder, served)
    # An undo of a wider folder, as after a theft, also cleans up the files that a release hides.
    if target != ROOT and not any(is_in_releases(it.name) for it in changes):
        hazards += await review.unseen((it.name for it in changes), within=folder)
    require_accepted(hazards, consent.within(folder))


async def run_restore(
    client: VersionCalls, name: str, version: int, consent: Consent, *, dry_run: bool = False
) -> None:
    """Restore a version like `UndoCalls.restore_version`."""
    check_version(version)
    found = await client.find_version(name, version) if version else None
    if found is not None and not found.revision.is_current:
        await check_version_restore(client, found, allow_public=ALLOW_PUBLIC in consent.options)
        await _require_harmless(client, name, [change_for(found)], consent)
        if found.record and not dry_run:
            await reserve_again(client, await former_apps_of(client, name, [change_for(found)]))
    if not dry_run:
        guards = NewGuards({name: version} if can_protect(name) else {})
        protects = guards.versions and await (await Review.start(client, guards)).protects()
        await client.revise([Step(Action.RESTORE, name, version)])
        if protects:
            await require_in_force(client.internal.runner)


async def run_undo(
    client: HistoryCalls, target: str, to: float | datetime, *, consent: Consent, dry_run: bool = False,
    by: str = "", on_progress: OnProgress = None, expected: Collection[UndoChange] | None = None,
    max_changes: int | None = None, on_plan: Callable[[UndoReport], None] | None = None,
) -> UndoReport:  # fmt: skip
    """Undo like `UndoCalls.undo`, without holding the changes in memory."""
    to, allow_public = checked_time("to", to), ALLOW_PUBLIC in consent.options
    coverage = await coverage_at(client, to)
    coverage.require(folder_in(target))
    skipped = await client.folders_without_history(to) if target == ROOT else []
    survey = UndoSurvey(client, target, to, coverage.settings, coverage.covers, max_changes)

    async def plan() -> UndoReport:
        found = await survey.run(skipped, allow_public=allow_public)
        if expected is not None and not are_same(found.changes, expected):
            raise Conflict(f"files in {target} have changed since the dry run; nothing was brought back")
        return found

    result = await plan()
    await _require_harmless(client, target, result.changes, consent)
    if on_plan is not None:
        on_plan(result)
    if dry_run:
        return result
    change = BulkChange("undo", (target,), (target, "--to", f"@{to}", *["--allow-public"] * allow_public), by)
    earlier, undo = await earlier_run(client, change), _Undo(change, to, survey, result, plan)
    progress = Progress(0, len(result.changes), 0, None, 0, 0, "")

    def count(batch: Sequence[AnyEdit]) -> None:
        progress.pages = len(undo.result.changes)
        # A page whose password changes takes two edits.
        progress.pages_done = min(progress.pages, progress.pages_done + len(batch))
        progress.text = batch[-1].name
        if on_progress is not None:
            on_progress(progress)

    try:
        await execute(client, undo, count)
    except Conflict as error:
        if not undo.edits:
            raise
        done = f"{progress.pages_done:,} of {progress.pages:,} files were brought back"
        raise Conflict(f"another client is changing {target}; {done}; stop it and retry ({error})") from None
    result = replace(undo.result, warnings=undo.result.warnings + undo.warnings)
    is_resumed = earlier and earlier.arguments[1:3] == change.arguments[1:3]
    return replace(result, started_at=earlier.started_at) if earlier and is_resumed else result


class UndoCalls(HistoryCalls, VersionCalls):
    async def undo(
        self, target: str, to: float | datetime, *, dry_run: bool = False, by: str = "",
        on_progress: OnProgress = None, expected: Sequence[UndoChange] | None = None,
        max_changes: int | None = None, allow_public: bool = False,
        on_plan: Callable[[UndoResult], None] | None = None, allow_unseen: bool = False,
        allow_secret: Sequence[str] = (),
    ) -> UndoResult:  # fmt: skip
        """Bring a page or folder back to a time: restore what it had, and remove what was added since.

        No content is transferred or copied. The changes are made in atomic batches. After an interruption,
        call it again with the same time. Raises Conflict if another client changes one of the pages, and
        Refused if a lifecycle rule would remove the pages at once, if a site would lack files, or if none of
        the changed pages can be brought back.

        Args:
            expected: The changes from a dry run. Raise Conflict, and change no page, if they differ now.
            max_changes: Raise OverBound, and change no page, if there are more changes.
            allow_public: Do not raise Refused if a page that was private or protected would be public.
            on_plan: Called before any change, with what a dry run would return.
            allow_unseen: Undo files within a deployed site, although visitors get its release instead.
            allow_secret: The files that may be published again although they look like secrets.
        """
        report = await run_undo(
            self, target, to, dry_run=dry_run, by=by, on_progress=on_progress,
            expected=None if expected is None else list(expected), max_changes=max_changes,
            consent=Consent.of(allow_secret, allow_public=allow_public, allow_unseen=allow_unseen),
            on_plan=(lambda plan: on_plan(plan.in_memory())) if on_plan else None,
        )  # fmt: skip
        return report.in_memory()

    async def restore_version(
        self, name: str, version: int, *, dry_run: bool = False, allow_public: bool = False,
        allow_unseen: bool = False, allow_secret: Sequence[str] = (),
    ) -> None:  # fmt: skip
        """Make a kept version of a page current again. `dry_run` only checks that this is possible.

        Raises NotFound for an unknown version. Raises Refused if no live server has a copy of it, or, without
        `allow_public`, if it would lack the protection that it had when it was last current.
        The other options are as for `undo`.
        """
        consent = Consent.of(allow_secret, allow_public=allow_public, allow_unseen=allow_unseen)
        await run_restore(self, name, version, consent, dry_run=dry_run)
