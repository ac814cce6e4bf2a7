"""Finds the buckets that a new host has created from DWS_BUCKETS, and that nobody has used or changed since.

Nobody has chosen their settings, so a restore replaces them with those of the backup.
"""

from collections.abc import Iterable, Iterator

from dws.sdk.client import Client
from dws.tenancy.provisioning import AUTHOR
from dws.tenancy.records import BY_ADMIN, Bucket


def unused_buckets(client: Client, buckets: Iterable[Bucket]) -> Iterator[Bucket]:
    """Yield the buckets that were created from DWS_BUCKETS, and are still empty and unchanged."""
    empty = [it for it in buckets if _has_defaults(it) and not client.has_versions(f"/{it.name}/")]
    if not empty:
        return
    entries = client.audit_log(min(bucket.created_at for bucket in empty))
    last_authors = {entry.target: entry.by for entry in entries if entry.action.startswith("bucket ")}
    yield from (bucket for bucket in empty if last_authors.get(bucket.name) == AUTHOR)


def _has_defaults(bucket: Bucket) -> bool:
    return bucket == Bucket(
        bucket.name, public=False, created_at=bucket.created_at, history_s=bucket.history_s,
        history_since=bucket.history_since, is_site=None, creator=BY_ADMIN,
    )  # fmt: skip
