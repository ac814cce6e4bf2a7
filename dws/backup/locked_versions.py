"""What a backup takes from history: the locks of current pages, and the older versions that are still locked.

Without those versions, anyone who may add delete markers could empty the next backup of a locked bucket.
"""

import time
from collections.abc import Iterator
from itertools import groupby

from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import PageVersion, Versions, View
from dws.runtime.spill import Sorter
from dws.sdk.client import Client, calls_of
from dws.sdk.paging import versions_of


def listed_versions(
    client: Client, prefix: str, after: str = "", limit: int = LIST_MAX_ENTRIES
) -> Iterator[PageVersion]:
    """Yield the versions and delete markers that S3 lists, by name and newest first, `limit` per request."""
    for reply in versions_of(calls_of(client), Versions(prefix, view=View.LISTED, after=after, limit=limit)):
        yield from reply.versions


def lock_time(client: Client) -> float:
    """Return the earlier of the two clocks, so that no version is lost while its lock is still in force."""
    return min(time.time(), client.version_listing("/", limit=1).now)


def versions_to_save(
    client: Client, bucket: str, *, with_versions: bool = False
) -> Iterator[tuple[PageVersion, bool]]:
    """Yield each page's older versions, oldest first, and then its current one, which is marked True.

    Without `with_versions`, only the locked older versions are included.
    """
    now = lock_time(client)

    def is_saved(older: PageVersion) -> bool:
        return with_versions or (older.revision.lock is not None and older.revision.lock.protects(now))

    wanted = (it for it in listed_versions(client, f"/{bucket}/") if it.revision.is_current or is_saved(it))
    for _, listed in groupby(wanted, lambda page: page.name):
        # The versions of a page that changes between two requests may be listed twice.
        unique = Sorter(list[PageVersion], lambda page: page.version, listed).distinct()
        by_age = iter(Sorter(list[PageVersion], _age_order, unique))
        newest = next(by_age)
        for page in by_age:
            if is_saved(newest):
                yield newest, False
            newest = page
        yield newest, newest.revision.is_current


def _age_order(page: PageVersion) -> tuple[bool, int, int]:
    return page.revision.is_current, page.revision.order, page.version
