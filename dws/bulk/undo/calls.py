"""The client methods that undo changes."""

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from dws.access.exposure import Transition
from dws.bulk.undo.checks import former_apps_of
from dws.bulk.undo.plan import UndoChange, change_for, fences_for, stages_of
from dws.bulk.undo.survey import UndoResult, UndoSurvey, check_version_restore
from dws.client.results import OnProgress, Progress
from dws.errors import Conflict
from dws.protocol.messages import (
    Action,
    Step,
)
from dws.sdk.audited import log_if_possible
from dws.sdk.bucket_reuse import reserve_again
from dws.sdk.history_calls import HistoryCalls, folder_in
from dws.sdk.inputs.arguments import check_version, checked_time
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import AuditEntry, time_text
from dws.tenancy.records import ROOT


class UndoCalls(HistoryCalls):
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
        coverage.require(folder_in(target))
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
        await log_if_possible(
            self, AuditEntry(time.time(), by, "undo", target, detail), result.warnings.append
        )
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
