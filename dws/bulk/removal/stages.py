"""The stages in which a bucket or a site is removed, and the survey of what it consists of.

The order makes an interruption harmless. No step lets anyone read more than before, and a new plan finds
whatever is left: a redirect goes before its target, a file before its guard, and the bucket's record last.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Final

from dws.access.guard_files import Stage, may_protect
from dws.bulk.claim import earlier_run
from dws.bulk.edits import Revise, usual_stage
from dws.bulk.executor import EditPlan, Stages, execute
from dws.bulk.removal.pages import names_in, removals_of
from dws.bulk.removal.plan import Contents, Obstacles, RemovalPlan, Target, plan_removal
from dws.config.calls import ChangeCalls
from dws.errors import IntegrityError, NotFound, NotInForce, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol import names
from dws.protocol.limits import BATCH_MAX_PAGES, LIST_MAX_ENTRIES
from dws.protocol.messages import ABSENT, ANY, DEAD, Action, List, Record, Versions, View
from dws.protocol.names import S3_BUCKETS, Kind, kind_of
from dws.protocol.releases import is_state, read_state, state_name
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.bucket_reuse import record_former_apps
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import VersionPager, pages_of, versions_of
from dws.tenancy.audit import AuditEntry
from dws.tenancy.history import history_of
from dws.tenancy.records import Bucket, bucket_page, stored_bucket

_log = logging.getLogger("dws.removal")

#: The balancer examines 10,000 names for each request.
_SEARCH_MAX_REQUESTS: Final = 20


async def survey(client: ChangeCalls, target: Target) -> RemovalPlan:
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


async def apps_in(client: ChangeCalls, folder: str) -> list[str]:
    """Return the prefixes at or below a folder that are reserved for apps."""
    markers = pages_of(client, names.reservation_name(folder)).records()
    prefixes = [names.reserved_app_prefix(it.name) async for it in markers]
    return [it for it in prefixes if it.startswith(folder)]


async def may_have_sites(client: ChangeCalls, folder: str) -> bool:
    """Return True if a folder contains releases, or has too many pages for a quick search to exclude that."""
    pager = client.internal.pager(List(folder, "", LIST_MAX_ENTRIES, suffix=state_name("")))
    for _ in range(_SEARCH_MAX_REQUESTS):
        listing = await pager.next()
        if any(is_state(it.name) for it in listing.records):
            return True
        if not listing.more:
            return False
    return True


async def pages_in(client: ChangeCalls, target: Target) -> AsyncIterator[list[Record]]:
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


def s3_versions_in(client: ChangeCalls, target: Target) -> VersionPager:
    return versions_of(client, Versions(target.prefix, View.LISTED, LIST_MAX_ENTRIES))


async def _survey_pages(
    client: ChangeCalls, target: Target, contents: Contents, obstacles: Obstacles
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


async def _count_releases(client: ChangeCalls, state_page: str, contents: Contents) -> None:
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
    client: ChangeCalls, target: Target, contents: Contents, obstacles: Obstacles
) -> None:
    async for reply in s3_versions_in(client, target):
        for page in reply.versions:
            revision = page.revision
            if revision.lock and revision.lock.protects(reply.now, False):
                obstacles.locked_page = page.name
                return
            if target.is_bucket and not (revision.is_current or revision.is_marker):
                contents.versions += 1


#: A removal takes one pass for each of four stages. The others catch pages that arrive in the meantime.
_PASSES_MAX: Final = 12


async def carry_out(
    client: ChangeCalls, plan: RemovalPlan, confirmed: str, *, by: str = "", by_owner: bool = False,
    on_removed: Callable[[int], None] = lambda pages: None,
) -> None:  # fmt: skip
    """Remove everything in a plan that was made just now.

    Args:
        confirmed: The fingerprint of the plan that the user saw. If it differs, this raises Refused.
        by_owner: As for `remove_bucket`.
    """
    if plan.fingerprint != confirmed:
        raise Refused(
            f"{plan.target.prefix} has changed since the preview, so nothing was removed; start again"
        )
    await execute(client, _Removal(client, plan, by, by_owner), lambda batch: on_removed(len(batch)))


class _Removal(EditPlan):
    is_large = True
    undone_to = 0.0

    def __init__(self, client: ChangeCalls, plan: RemovalPlan, by: str, by_owner: bool) -> None:
        super().__init__(plan.target.as_change(by))
        self._client, self._plan, self._by_owner, contents = client, plan, by_owner, plan.contents
        detail = (
            f"files: {contents.files:,}, releases: {contents.releases:,}, previews: {contents.previews:,}"
        )
        self.audit = "bucket empty" if plan.target.is_bucket else "site rm", detail

    async def stages(self, client: ClientCalls) -> Stages:
        client, plan, by = self._client, self._plan, self.change.by
        target, settings = plan.target, plan.settings or Bucket(plan.target.bucket)
        if target.is_bucket:
            # A client without the admin role fails here, before it has removed a file.
            await _make_private(client, target.bucket, by)
        # A host that is away must not stop the removal. The command and the console name it afterwards.
        for name in plan.keys:
            with suppress(NotInForce):
                await client.revoke_access_key(name, by=by)
        for host in (*reversed(plan.redirects), *plan.domains):
            with suppress(NotInForce):
                # The files that its rules have guarded are removed too.
                await client.remove_domain(
                    host, by=by, with_certificate=host in plan.certificates, allow_public=True
                )
        yield ()  # An empty bucket gets its audit entry too.
        async for stage in _page_stages(client, target):
            yield stage
        if not target.is_bucket:
            return
        # Delete markers go last, because deleting one would make the version below it current again.
        for is_marker in (False, True) if settings.versioning else ():
            async for reply in s3_versions_in(client, target):
                chosen = (it for it in reply.versions if it.revision.is_marker == is_marker)
                yield grouped(
                    (Revise(it.name, ANY, Action.DELETE, it.version) for it in chosen), BATCH_MAX_PAGES
                )
        if settings.removed_at:
            # The folder of a removed bucket was used again. Removing it once more only ends the newer grants.
            if not target.revokes_keys:
                return
            # Without any page, it would not count as a bucket.
            await client.put({S3_BUCKETS + settings.name: b""})
        await client.remove_bucket(settings.name, by=by, by_owner=self._by_owner)


async def _make_private(client: ChangeCalls, name: str, by: str) -> None:
    """Close a bucket, so that an upload or a deploy that overlaps its removal is never public.

    Unlike `set_bucket`, this does not bring a removed bucket and its ended grants back into use.
    """
    [stat] = await client.stat([bucket_page(name)])
    bucket = stored_bucket(name, stat.record) if stat else Bucket(name)
    write = RecordWrite.of(bucket.with_visibility(False), stat.record.version if stat else ABSENT)
    entry = AuditEntry(time.time(), by, "bucket set", name, "private, for its removal")
    await write_records(client, [write], entry)


async def _page_stages(client: ChangeCalls, target: Target) -> Stages:
    async def listings(stage: Stage) -> AsyncIterator[list[str]]:
        async for records in pages_in(client, target):
            await record_former_apps(client, names := names_in(stage, records))
            yield names

    # Looking again after each stage finds a file that was stored meanwhile, before its guard goes. It also
    # finds the fence of a deploy that began meanwhile, which cannot publish once that page is gone.
    for _ in range(_PASSES_MAX):
        if (stage := await _first_stage(client, target)) is None:
            return
        async for batches in removals_of(listings(stage)):
            yield batches
    raise Refused(
        f"the removal of {target.prefix} is incomplete, because new files keep arriving; stop the program"
        " that stores them, and repeat the removal"
    )


async def _first_stage(client: ChangeCalls, target: Target) -> Stage | None:
    stages: set[Stage] = set()
    async for records in pages_in(client, target):
        stages.update(usual_stage(it.name, is_removal=True) for it in records)
        if Stage.OLD_PAGES in stages:
            break
    return min(stages, default=None)
