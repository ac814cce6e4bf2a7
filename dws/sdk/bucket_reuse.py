"""Decides whether a removed bucket and its app prefixes continue, or a new bucket takes its name.

Removing a bucket releases the prefixes of its apps, so that a later bucket of that name can use them. Markers
have no history, so each leaves a record. The versions below its prefix that are older than the record were
the app's data, and restoring one of them first reserves the prefix again.
"""

import time
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from dws.client.operation import Operation, Send
from dws.errors import Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Versions, View
from dws.protocol.names import FORMER_APPS, RESERVATIONS_PREFIX, is_below, reservation_name
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of, versions_of
from dws.sdk.undo_plan import UndoChange
from dws.tenancy.config import top_folder
from dws.tenancy.records import Bucket, Identity, Lineage

#: Gateways fetch the reserved prefixes once a second.
_PROPAGATION_S: Final = 3.0


class _Delay(Operation):
    """An operation that only waits until its deadline, in a blocking client or in an asyncio one."""

    def start(self, now: float) -> list[Send]:
        return []

    def tick(self, now: float) -> list[Send]:
        if now >= self.deadline:
            self.finish(None)
        return []


async def back_in_use(client: ClientCalls, bucket: Bucket, version: int, *, by_owner: bool) -> Bucket:
    """Return the settings to store when the name of a bucket is used, which may have been removed.

    A removed bucket continues if its owner asks, or if an undo has brought its pages back. Otherwise the name
    gets a new identity. Raises Refused if the new bucket would contain pages of the removed one.

    Args:
        version: The version of the page that stores `bucket`.
    """
    if not bucket.removed_at:
        return bucket
    if by_owner:
        return bucket.reopened()
    newest, has_pages, folder = version, False, f"/{bucket.name}/"
    async for reply in versions_of(client, Versions(folder, View.ALL, LIST_MAX_ENTRIES)):
        for page in reply.versions:
            if page.revision.is_current and page.version < version:
                if page.revision.earlier:
                    return bucket.reopened()
                raise Refused(
                    f"{folder} holds pages of the removed bucket of this name; remove them with `dws rm -r"
                    f" --releases {folder}`, or bring that bucket back with `dws bucket reopen {bucket.name}`"
                )
            newest, has_pages = max(newest, page.version), has_pages or page.revision.is_current
    # Pages that were stored since the removal belong to the new bucket, and so does their history.
    identity = Identity(bucket.removed_at, version if has_pages else newest)
    return replace(bucket, removed_at=0.0, lineage=Lineage(identity, bucket.identity))


async def record_former_apps(client: ClientCalls, names: Iterable[str]) -> None:
    """Store a record for each app marker among the names of pages that are about to be removed."""
    for marker in (it for it in names if it.startswith(RESERVATIONS_PREFIX)):
        await client.put({_record_name(marker): b""})


async def former_apps_of(client: ClientCalls, target: str, changes: Sequence[UndoChange]) -> list[str]:
    """Return the released prefixes whose data the changes to the page or folder `target` bring back."""
    prefixes = []
    async for record in pages_of(client, FORMER_APPS + top_folder(target)).records():
        prefix = f"/{record.name.removeprefix(FORMER_APPS)}/"
        if any(0 < it.version < record.version and is_below(it.name, prefix) for it in changes):
            prefixes.append(prefix)
    return prefixes


async def reserve_again(client: ClientCalls, prefixes: Iterable[str]) -> None:
    """Bring back the markers of former apps, and give the gateways time to learn of them."""
    if markers := list(map(reservation_name, prefixes)):
        for marker in markers:
            await client.put({marker: b""})
        await client._runner.result(_Delay(client._directory, time.monotonic() + _PROPAGATION_S))
        await client.remove(list(map(_record_name, markers)))


def _record_name(marker: str) -> str:
    return FORMER_APPS + marker.removeprefix(RESERVATIONS_PREFIX)
