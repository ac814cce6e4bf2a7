"""What a backup takes from history: the locks of current pages, and the older versions that are still locked.

Without those versions, anyone who may add delete markers could empty the next backup of a locked bucket.
"""

import time
from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING

from dws.backup.archive import BackupFooter
from dws.cli import output
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import PageVersion, View
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import BUCKETS

if TYPE_CHECKING:
    from dws.sdk.client import Client


def locked_buckets(client: "Client") -> set[str]:
    """Return the names of the buckets that have Object Lock."""
    buckets = ClusterConfig(client.list(BUCKETS)).buckets
    return {name for name, bucket in buckets.items() if bucket.object_lock is not None}


def listed_versions(
    client: "Client", prefix: str, after: str = "", limit: int = LIST_MAX_ENTRIES
) -> Iterator[PageVersion]:
    """Yield the versions and delete markers that S3 lists, by name and newest first, `limit` per request."""
    after_version, more = 0, True
    while more:
        reply = client.version_listing(
            prefix, view=View.LISTED, after=after, after_version=after_version, limit=limit
        )
        yield from reply.versions
        after, after_version, more = reply.after, reply.after_version, reply.more


def versions_to_save(client: "Client", bucket: str) -> Iterator[tuple[PageVersion, bool]]:
    """Yield each page's locked older versions, oldest first, and then its current one, which is marked True.
    """
    # If one of the two clocks is ahead, the backup must not lose a version whose lock is still in force.
    now = min(time.time(), client.version_listing(f"/{bucket}/", limit=1).now)

    def is_locked(page: PageVersion) -> bool:
        return page.revision.lock is not None and page.revision.lock.protects(now)

    wanted = (it for it in listed_versions(client, f"/{bucket}/") if it.revision.is_current or is_locked(it))
    for _, listed in groupby(wanted, lambda page: page.name):
        # The versions of a page that changes between two requests may be listed twice.
        unique = {page.version: page for page in listed}.values()
        *older, newest = sorted(unique, key=_age_order)
        yield from ((page, False) for page in older if is_locked(page))
        yield newest, newest.revision.is_current


def _age_order(page: PageVersion) -> tuple[bool, int, int]:
    return page.revision.is_current, page.revision.order, page.version


def history_json(end: BackupFooter) -> dict[str, int | None]:
    """Return the JSON fields that say how much of the cluster's history a backup has."""
    return {
        "history": end.history, "locked_versions": end.locked_versions, "locked_bytes": end.locked_bytes,
        "omitted_versions": end.omitted_versions, "omitted_bytes": end.omitted_bytes,
    }  # fmt: skip


def history_text(end: BackupFooter) -> str:
    """Return a sentence that says how much of the cluster's history a backup has."""
    text = "the backup does not include history"
    if end.locked_versions:
        locked = output.counted(end.locked_versions, "locked older version")
        text += f", except for {locked} ({output.bytes_text(end.locked_bytes)})"
    if end.omitted_versions is None:
        return text
    if not end.omitted_versions:
        return f"{text}; there was no version to leave out"
    omitted = output.counted(end.omitted_versions, "older version")
    return f"{text}; it leaves out {omitted} ({output.bytes_text(end.omitted_bytes or 0)})"
