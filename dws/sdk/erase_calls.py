"""The client method that removes deleted versions from the disks of the web servers."""

import secrets
import time

from msgspec import Struct

from dws.client.results import OnProgress, Progress
from dws.errors import NotFound
from dws.protocol.messages import Erase, Erasing, PageVersion
from dws.sdk.audited import log_if_possible
from dws.sdk.calls import ClientCalls
from dws.sdk.history_calls import HistoryCalls, PurgeReport, run_purge
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records import ROOT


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


class EraseCalls(ClientCalls):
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


async def run_erase(
    client: EraseCalls, target: str, *, version: int = 0, dry_run: bool = False,
    bypass_governance: bool = False, by: str = "", on_progress: OnProgress = None,
) -> EraseReport:  # fmt: skip
    """Erase like `EraseCalls.erase`, without holding the versions in memory."""
    history, erasure = client.internal.sibling(HistoryCalls), secrets.token_bytes(16)
    # This checks the role before anything is purged.
    state: Erasing = await client.internal.call(Erase(erasure, ROOT, dry_run=True))
    try:
        purge = await run_purge(
            history, target, version=version, dry_run=dry_run, bypass_governance=bypass_governance, by=by,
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
