"""Lists the lost versions, and plans the acceptance of their loss. See `dws.access.losses`.

The balancer checks each version again when it discards it, so an outdated plan cannot delete any content.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Final

from dws.access.guard_files import Stage, can_protect
from dws.access.losses import is_bookkeeping, reason_to_stay
from dws.bulk.edits import AnyEdit, Copy, Revise
from dws.bulk.executor import EditPlan
from dws.bulk.record import BulkChange
from dws.errors import Refused
from dws.primitives.grouping import grouped
from dws.primitives.plurals import counted
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ANY, DEAD, JOINING, Action, PageVersion, Step, Versions, View
from dws.protocol.names import SYSTEM, is_reserved_name, kind_of
from dws.runtime.spill import SpilledList
from dws.sdk.audited import put_audited
from dws.sdk.calls import ClientCalls
from dws.sdk.history_calls import folder_in
from dws.sdk.paging import versions_of
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import PURGE_ACTION, AuditEntry

_ACTION: Final = "lost accept"
#: The metadata of this many records always fits in one upload.
_RECORDS_AT_ONCE: Final = 50


class Loss(StrEnum):
    FILE = "file"
    VERSION = "earlier version"
    RECORD = "internal record"


def loss_of(page: PageVersion) -> Loss:
    if not page.revision.is_current:
        return Loss.VERSION
    return Loss.RECORD if page.record and is_bookkeeping(page.name, page.record.size) else Loss.FILE


async def each_lost(client: ClientCalls, target: str, take: Callable[[PageVersion, float], None]) -> None:
    """Pass each lost version of a page or folder to `take`, in name order, with the balancer's time."""
    folder, status = folder_in(target), await client.status()
    if status.lost is None:
        absent = ", ".join(it.name for it in status.servers if it.state in (DEAD, JOINING))
        raise Refused(
            f"cannot tell what is lost without these web servers: {absent}; bring them back, or give them"
            " up with `dws host remove` or `dws node forget`"
            if absent
            else "cannot tell what is lost until every web server has reported its files; try again soon"
        )
    for name in dict.fromkeys((target, folder)) if status.page_copies[0] else ():
        async for reply in versions_of(
            client, Versions(name, View.LOST, LIST_MAX_ENTRIES, exact=name != folder)
        ):
            for page in reply.versions:
                take(page, reply.now)


class Acceptance(EditPlan):
    """Discards lost versions. An empty internal record is stored again, because the catalog has all of it.

    Attributes:
        files: The names of the current files that it removes.
        locked: The number of versions that stay in their bucket's history because of Object Lock.
        left: The reasons, with remedies, why other lost pages stay.
    """

    def __init__(self, target: str, *, is_tunneled: bool = False) -> None:
        super().__init__(BulkChange(_ACTION, (target,), (target,)))
        self.counts = Counter[Loss]()
        self.files = SpilledList(list[str])
        self.locked = 0
        self.left: set[str] = set()
        self._guards: set[str] = set()
        self._is_tunneled = is_tunneled

    @property
    def summary(self) -> str:
        return ", ".join(counted(self.counts[it], it) for it in Loss if self.counts[it])

    def add(self, page: PageVersion, now: float) -> None:
        if self._is_tunneled and kind_of(page.name) in SYSTEM:
            self.left.add("configuration records or logs are lost: run `dws lost accept` on a host")
            return
        loss, revision = loss_of(page), page.revision
        if revision.is_listed and revision.lock and revision.lock.protects(now):
            self.locked += 1
            if loss is Loss.VERSION:
                return
        if page.record and not page.record.size and is_reserved_name(page.name):
            self.edits.add(Copy(page.name, page.version, page.record, is_move=False), Stage.NEW_PAGES)
        elif revision.is_current and (reason := reason_to_stay(page.name)):
            self.left.add(reason)
            return
        else:
            self.edits.add(Revise(page.name, ANY, Action.DISCARD, page.version), Stage.OLD_PAGES)
        self.counts[loss] += 1
        if loss is Loss.FILE:
            self.files.append(page.name)
        elif loss is Loss.VERSION and can_protect(page.name):
            self._guards.add(page.name)

    async def check_allowed(self, client: ClientCalls) -> None:
        """Raise a DwsError unless the client is an admin and all web servers are up."""
        # No page has the version 0, so this changes nothing.
        await client.internal.sibling(VersionCalls).revise([Step(Action.DISCARD, self.change.page, 0)])

    async def before(self, client: ClientCalls, stage: Stage) -> None:
        self.audit = _ACTION, self.summary
        # These entries keep an undo from restoring pages without the password that they had at the time.
        for name in sorted(self._guards) if stage is Stage.OLD_PAGES else ():
            await put_audited(client, {}, AuditEntry(time.time(), "", PURGE_ACTION, name, "lost versions"))

    async def commit(self, client: ClientCalls, batch: Sequence[AnyEdit]) -> None:
        if not (copies := [it.record for it in batch if isinstance(it, Copy)]):
            await super().commit(client, batch)
        for records in grouped(copies, _RECORDS_AT_ONCE):
            await client.put(
                {it.name: b"" for it in records},
                conditions={it.name: it.version for it in records},
                content_types={it.name: it.content_type for it in records},
                modified={it.name: it.modified for it in records},
                expires={it.name: it.expires for it in records if it.expires},
                extras={it.name: it.extra for it in records},
            )
