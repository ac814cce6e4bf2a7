"""The checks of a change that depend on a bucket's S3 settings: its lifecycle rules and its access block."""

from collections.abc import Mapping

from msgspec.structs import replace

from dws.access.visibility import published_at
from dws.config.change import Change, opens_more
from dws.config.consistency import check_nodes_serve
from dws.errors import ErrorReason, Refused
from dws.hazards import ALLOW_LOSSES, NAMED_MAX, Hazard
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ClusterStatus, Versions, View
from dws.protocol.names import FILES
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import versions_of
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.history import age_start, history_of
from dws.tenancy.records import ENABLED, Bucket, Domain
from dws.tenancy.records.buckets import BLOCK_POLICY, RESTRICT


async def expiry_hazards(client: ClientCalls, before: Mapping[str, Bucket], bucket: Bucket) -> list[Hazard]:
    """Return a hazard if a new lifecycle rule would at once delete files that no history keeps."""
    old, new = (history_of(it, bucket.name) for it in (before, {**before, bucket.name: bucket}))
    old_rules, new_rules = ([r for r in it.lifecycle if r.expire_s and not r.has_filter] for it in (old, new))
    for rule in () if new.keep_s or new.versioning == ENABLED else new_rules:
        # A script that repeats its rule must not fail on the files that have just become due.
        if any(rule.prefix.startswith(it.prefix) and it.expire_s <= rule.expire_s for it in old_rules):
            continue
        request = Versions(f"/{bucket.name}/{rule.prefix}", View.ALL, LIST_MAX_ENTRIES)
        async for reply in versions_of(client, request, FILES):
            current = (it for it in reply.versions if it.revision.is_current)
            if due := [
                it.name for it in current if age_start(it.revision, reply.now) + rule.expire_s <= reply.now
            ]:
                text = "the bucket has no history, so the rule would delete old files for good, such as"
                return [Hazard(ErrorReason.LOSS, text, due[:NAMED_MAX], "add --history 7d", ALLOW_LOSSES)]
    return []


def check_access_block(status: ClusterStatus, config: ClusterConfig, change: Change) -> None:
    """Raise Refused if a change would publish what a public access block forbids, or sets a void block."""
    old, new = change.old, change.new
    if isinstance(new, Domain) and not new.removed_at and (old is None or old.prefix != new.prefix):
        bucket = config.bucket(top_folder(new.prefix))
        if bucket and bucket.blocks(BLOCK_POLICY, RESTRICT):
            raise _blocked(bucket, f"the domain {new.host}")
    if not isinstance(new, Bucket) or new.access_block is None:
        return
    if old is None or new.access_block != old.access_block:
        check_new_block(status, config, new)
    elif new.blocks(BLOCK_POLICY, RESTRICT):
        # This setting alone still allows the public ACL, which lets anyone list the whole bucket.
        listable = old.listable_prefixes + ("",) * (new.access_block == (BLOCK_POLICY,))
        if opens_more(replace(old, listable_prefixes=listable), new):
            raise _blocked(new, "more public access")


def check_new_block(status: ClusterStatus, config: ClusterConfig, bucket: Bucket) -> None:
    """Raise Refused unless the public access block in a bucket's new settings would be enforced."""
    # An older node would accept what the block forbids, and drop the block at its next change.
    check_nodes_serve(status, "a public access block")
    if not bucket.blocks(RESTRICT):
        return
    text = f"{RESTRICT} cannot apply to the bucket {bucket.name}, because"
    if bucket.public is not False or bucket.opened_prefixes:
        raise Refused(f"{text} it is not private; run `dws bucket set {bucket.name} --private`")
    if hosts := published_at(config.with_records(bucket), f"/{bucket.name}/"):
        remedy = f"turn that setting off, or first run `dws domain rm {hosts[0]}`"
        raise Refused(f"{text} the domain {hosts[0]} publishes it; {remedy}")


def _blocked(bucket: Bucket, what: str) -> Refused:
    return Refused(
        f"the bucket {bucket.name} has a public access block, which forbids {what}; remove the block with"
        f" `dws bucket set {bucket.name} --clear-access-block`"
    )
