"""The rules that relate a write to other stored state, and that a version condition therefore cannot express.

The balancer applies them when it commits a write. Gateways also check a lock before they accept an upload.
"""

import shlex
from collections.abc import Iterable, Mapping

from dws.errors import Refused
from dws.primitives.units import period_text
from dws.protocol.messages import COMPLIANCE, ObjectLock
from dws.tenancy.records import AccessKey, Bucket


def lock_refusal(bucket: Bucket, lock: ObjectLock, now: float, *, may_use_compliance: bool = False) -> str:
    """Return which of the limits that an admin has set forbids a lock, or "" if none does."""
    if (limits := bucket.lock_limits) is None or not lock.retains(now):
        return ""
    if lock.mode == COMPLIANCE and limits.allows_compliance is False and not may_use_compliance:
        remedy = "an admin can change that with `dws bucket set --allow-compliance`"
        return f"the bucket allows compliance mode only for admins; {remedy}"
    if limits.is_exceeded_by(lock.retain_until - now):
        remedy = "an admin can raise it with `dws bucket set --max-retention`"
        return f"the bucket allows a retention of at most {period_text(limits.retention_max_s)}; {remedy}"
    return ""


def check_key_ids(written: Iterable[AccessKey], stored: Mapping[str, AccessKey]) -> None:
    """Raise Refused if a written key takes the id of another one that is not revoked. `stored` is by name."""
    holders: dict[str, str] = {}
    claims = []
    by_name = {it.name: it for it in written}
    ids = {it.id for it in by_name.values()}
    for key in ({it.name: it for it in stored.values() if it.id in ids} | by_name).values():
        if key.revoked_at:
            continue
        # Keys that share an id already can still be rewritten.
        if (before := stored.get(key.name)) and not before.revoked_at and before.id == key.id:
            holders[key.id] = key.name
        else:
            claims.append(key)
    for key in claims:
        if (holder := holders.setdefault(key.id, key.name)) != key.name:
            raise Refused(f"the access key {holder!r} already has the id {key.id}")


def check_removable(
    name: str,
    pages: int,
    size_bytes: int,
    *,
    has_pages: bool,
    has_s3_versions: bool,
) -> None:
    """Raise Refused unless a bucket is empty.

    Args:
        size_bytes: The size of its pages and unfinished uploads, without its history.
        has_pages: True if its folder has any page. `pages` omits those that count towards no quota.
    """
    if size_bytes or has_pages:
        held = f"{pages:,} files and {size_bytes:,} bytes, counting any unfinished uploads"
        advice = f"`dws bucket rm -r {name}` removes it with its files, domains and keys"
        if not pages and size_bytes:
            advice = f"`dws bucket abort-uploads {shlex.quote(name)}` aborts its unfinished uploads"
        raise Refused(f"the bucket {name!r} is not empty: it holds {held}; {advice}")
    if has_s3_versions:
        advice = f"delete them with an S3 client, or with `dws history /{name}/ --purge`"
        raise Refused(f"the bucket {name!r} is not empty: it has S3 versions or delete markers; {advice}")
