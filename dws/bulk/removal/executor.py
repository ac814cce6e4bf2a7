"""Carries out the plan for removing a bucket or a site.

The order makes an interruption harmless. No step lets anyone read more than before, and a new plan finds
whatever is left: a redirect goes before its target, a file before its guard, and the bucket's record last.
"""

import time
from collections.abc import Callable
from typing import Final

from dws.access.exposure import Stage, stage_of
from dws.bulk.removal.plan import RemovalPlan, Target
from dws.bulk.removal.survey import pages_in, s3_versions_in
from dws.errors import Refused
from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ABSENT, Action, Step
from dws.protocol.names import S3_BUCKETS
from dws.sdk.audited import RecordWrite, put_audited, write_records
from dws.sdk.bucket_reuse import record_former_apps
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records import Bucket, bucket_page, stored_bucket

#: A removal takes one pass for each of four stages. The others catch pages that arrive in the meantime.
_PASSES_MAX: Final = 12


async def carry_out(
    client: ConfigCalls, plan: RemovalPlan, confirmed: str, *, by: str = "", by_owner: bool = False,
    on_removed: Callable[[int], None] = lambda pages: None,
) -> None:  # fmt: skip
    """Remove everything in a plan that was made just now.

    Args:
        confirmed: The fingerprint of the plan that the user saw. If it differs, this raises Refused.
        by_owner: As for `remove_bucket`.
    """
    target, contents = plan.target, plan.contents
    if plan.fingerprint != confirmed:
        raise Refused(f"{target.prefix} has changed since the preview, so nothing was removed; start again")
    if target.is_bucket:
        # A client without the admin role fails here, before it has removed a file.
        await _make_private(client, target.bucket, by)
    for name in plan.keys:
        await client.revoke_access_key(name, by=by)
    for host in (*reversed(plan.redirects), *plan.domains):
        await client.remove_domain(host, by=by, with_certificate=host in plan.certificates)
    detail = f"files: {contents.files:,}, releases: {contents.releases:,}, previews: {contents.previews:,}"
    action = "bucket empty" if target.is_bucket else "site rm"
    await put_audited(client, {}, AuditEntry(time.time(), by, action, target.prefix, detail))
    await _remove_pages(client, target, on_removed)
    if target.is_bucket:
        await _remove_emptied_bucket(client, plan, by, by_owner)


async def _remove_emptied_bucket(client: ConfigCalls, plan: RemovalPlan, by: str, by_owner: bool) -> None:
    settings = plan.settings or Bucket(plan.target.bucket)
    if settings.versioning:
        await _delete_s3_versions(client, plan.target)
    if settings.removed_at:
        # The folder of a removed bucket was used again. Removing it once more only ends the newer grants.
        if not plan.target.revokes_keys:
            return
        # Without any page, it would not count as a bucket.
        await client.put({S3_BUCKETS + settings.name: b""})
    await client.remove_bucket(settings.name, by=by, by_owner=by_owner)


async def _make_private(client: ConfigCalls, name: str, by: str) -> None:
    """Close a bucket, so that an upload or a deploy that overlaps its removal is never public.

    Unlike `set_bucket`, this does not bring a removed bucket and its ended grants back into use.
    """
    [stat] = await client.stat([bucket_page(name)])
    bucket = stored_bucket(name, stat.record) if stat else Bucket(name)
    write = RecordWrite.of(bucket.with_visibility(False), stat.record.version if stat else ABSENT)
    entry = AuditEntry(time.time(), by, "bucket set", name, "private, for its removal")
    await write_records(client, [write], entry)


async def _remove_pages(client: ConfigCalls, target: Target, on_removed: Callable[[int], None]) -> None:
    # Looking again after each stage finds a file that was stored meanwhile, before its guard goes. It also
    # finds the fence of a deploy that began meanwhile, which cannot publish once that page is gone.
    for _ in range(_PASSES_MAX):
        if (stage := await _first_stage(client, target)) is None:
            return
        async for records in pages_in(client, target):
            names = [it.name for it in records if stage_of(it.name, is_removal=True) is stage]
            await record_former_apps(client, names)
            on_removed((await client.remove(names)).removed)
    raise Refused(
        f"the removal of {target.prefix} is incomplete, because new files keep arriving; stop the program"
        " that stores them, and repeat the removal"
    )


async def _first_stage(client: ConfigCalls, target: Target) -> Stage | None:
    stages: set[Stage] = set()
    async for records in pages_in(client, target):
        stages.update(stage_of(it.name, is_removal=True) for it in records)
    return min(stages, default=None)


async def _delete_s3_versions(client: ConfigCalls, target: Target) -> None:
    """Move the S3 versions into the bucket's history."""
    # Delete markers go last, because deleting one would make the version below it current again.
    for is_marker in (False, True):
        async for reply in s3_versions_in(client, target):
            chosen = (it for it in reply.versions if it.revision.is_marker == is_marker)
            for pages in grouped(chosen, BATCH_MAX_PAGES):
                await client._sibling(VersionCalls).revise(
                    [Step(Action.DELETE, it.name, it.version) for it in pages]
                )
