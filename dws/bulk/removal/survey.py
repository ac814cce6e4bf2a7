"""Reads what a bucket or a site consists of, without changing it or keeping its list of files in memory."""

import logging
from collections.abc import AsyncIterator
from typing import Final

from dws.access.exposure import may_protect
from dws.bulk.claim import earlier_run
from dws.bulk.removal.plan import Contents, Obstacles, RemovalPlan, Target, plan_removal
from dws.errors import IntegrityError, NotFound, Refused, Unavailable
from dws.protocol import names
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import DEAD, List, Record, Versions, View
from dws.protocol.namespace import Kind, kind_of
from dws.protocol.releases import is_state, read_state, state_name
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.paging import VersionPager, pages_of, versions_of
from dws.tenancy.history import history_of

_log = logging.getLogger("dws.removal")

#: The balancer examines 10,000 names for each request.
_SEARCH_MAX_REQUESTS: Final = 20


async def survey(client: ConfigCalls, target: Target) -> RemovalPlan:
    """Return the plan for removing a target, or raise the errors of `plan_removal`."""
    config = await client.internal.config()
    contents, obstacles = Contents(), Obstacles()
    await _survey_pages(client, target, contents, obstacles)
    if history_of(config.buckets, target.bucket).versioning:
        await _survey_versions(client, target, contents, obstacles)
    contents.apps = await apps_in(client, target.prefix)
    running = (it.prefix for it in (await client.status()).apps if it.state != DEAD)
    obstacles.running_app = next((it for it in running if names.is_below(it, target.prefix)), "")
    return plan_removal(
        target, config, contents, obstacles, bool(await earlier_run(client, target.as_change()))
    )


async def apps_in(client: ConfigCalls, folder: str) -> list[str]:
    """Return the prefixes at or below a folder that are reserved for apps."""
    markers = pages_of(client, names.reservation_name(folder)).records()
    prefixes = [names.reserved_app_prefix(it.name) async for it in markers]
    return [it for it in prefixes if it.startswith(folder)]


async def may_have_sites(client: ConfigCalls, folder: str) -> bool:
    """Return True if a folder contains releases, or has too many pages for a quick search to exclude that."""
    pager = client.internal.pager(List(folder, "", LIST_MAX_ENTRIES, suffix=state_name("")))
    for _ in range(_SEARCH_MAX_REQUESTS):
        listing = await pager.next()
        if any(is_state(it.name) for it in listing.records):
            return True
        if not listing.more:
            return False
    return True


async def pages_in(client: ConfigCalls, target: Target) -> AsyncIterator[list[Record]]:
    """Yield the pages that belong to a target in batches, including those that are stored below /_dws/."""
    markers, folders = [], [target.prefix]
    # A site keeps the markers of its apps, because its bucket stays with the same customer.
    if target.is_bucket:
        app_marker = names.reservation_name(target.prefix)
        markers = [app_marker, names.S3_BUCKETS + target.bucket]
        folders.append(f"{app_marker}/")
        # An upload goes before its parts, so that no new parts start.
        folders += (f"{it}{target.bucket}/" for it in (names.MULTIPART_UPLOADS, names.MULTIPART_PARTS))
    for folder in folders:
        async for listing in pages_of(client, folder):
            yield listing.records
    yield [it.record for it in await client.stat(markers) if it]


def s3_versions_in(client: ConfigCalls, target: Target) -> VersionPager:
    return versions_of(client, Versions(target.prefix, View.LISTED, LIST_MAX_ENTRIES))


async def _survey_pages(
    client: ConfigCalls, target: Target, contents: Contents, obstacles: Obstacles
) -> None:
    # A removed bucket stays private, which also protects the top-level file of its name.
    [namesake] = [None] if target.is_bucket else await client.stat([target.prefix[:-1]])
    async for records in pages_in(client, target):
        for record in records:
            name = record.name
            contents.pages += 1
            contents.size_bytes += record.size
            if kind_of(name, record.size) is Kind.FILE:
                contents.files += 1
            elif name.startswith(names.MULTIPART_UPLOADS):
                contents.uploads += 1
            elif is_state(name):
                await _count_releases(client, name, contents)
            # A lock without an expiry was left by a catalog rebuild, and has no holder.
            elif record.expires and name == names.site_of(name) + names.LOCKS[0]:
                obstacles.deploying_site = f"{names.site_of(name)}/"
            if namesake and may_protect(name, namesake.record.name):
                obstacles.guarded_file = namesake.record.name


async def _count_releases(client: ConfigCalls, state_page: str, contents: Contents) -> None:
    contents.sites.append(f"{names.site_of(state_page)}/")
    try:
        releases = read_state(await client.get(state_page)).kept
    except (IntegrityError, NotFound, Refused, Unavailable) as error:
        # A damaged site must still be removable.
        _log.warning("cannot count the releases of %a: %s", contents.sites[-1], error)
        return
    contents.releases += sum(bool(it.shown_at) for it in releases)
    contents.previews += sum(not it.shown_at for it in releases)


async def _survey_versions(
    client: ConfigCalls, target: Target, contents: Contents, obstacles: Obstacles
) -> None:
    async for reply in s3_versions_in(client, target):
        for page in reply.versions:
            revision = page.revision
            if revision.lock and revision.lock.protects(reply.now, False):
                obstacles.locked_page = page.name
                return
            if target.is_bucket and not (revision.is_current or revision.is_marker):
                contents.versions += 1
