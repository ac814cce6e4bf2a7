"""Decides which of the source's settings a dws bucket gets, and when. No function here does I/O.

A setting follows the source for as long as it has the value that the last import gave it.
"""

from collections.abc import Iterable
from enum import Enum

from msgspec.structs import replace

from dws.access.path_patterns import matches_chunks
from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, stored_visibility
from dws.protocol.messages import Record
from dws.tenancy.config import ClusterConfig
from dws.tenancy.lifecycle import Candidate, covers
from dws.tenancy.records import Bucket, LifecycleRule


class Part(Enum):
    """A setting that is imported as a whole. Its name is that of the field, and its value is for messages."""

    PUBLIC = "public access"
    VERSIONING = "versioning"
    OBJECT_LOCK = "Object Lock"
    LIFECYCLE = "lifecycle rules"
    CORS = "CORS rules"
    TAGS = "tags"

    def of(self, bucket: Bucket) -> object:
        """Return the setting in a form that can be compared."""
        return access_in(bucket) if self is Part.PUBLIC else getattr(bucket, self.name.lower())

    def copied(self, source: Bucket, target: Bucket) -> Bucket:
        """Return `target` with this setting of `source`."""
        if self is Part.PUBLIC:
            return access_in(source).applied_to(
                target, source.policy, None if target.public is None else False
            )
        return replace(target, **{self.name.lower(): self.of(source)})


def access_in(bucket: Bucket) -> PublicAccess:
    """Return what a bucket's own settings open. It is sorted, because MinIO's order differs on each read."""
    fields = (
        ("",) if bucket.public else bucket.public_prefixes,
        bucket.listable_prefixes,
        bucket.public_patterns,
    )
    return PublicAccess(*(tuple(sorted(it)) for it in fields))


def _opens(access: PublicAccess, keys: str) -> bool:
    """Return True if anyone may read a key, or all keys that match a pattern."""
    return any(matches_chunks(it.split("*"), keys) for it in access.resources)


def _within(access: PublicAccess, limit: PublicAccess) -> PublicAccess:
    """Return the grants of `access` that `limit` includes in full."""
    return PublicAccess.of(
        (it for it in access.resources if _opens(limit, it)),
        (it for it in access.listable if it.startswith(limit.listable)),
    )


def is_wider(first: Bucket, second: Bucket) -> bool:
    """Return True if the settings `first` open something that `second` do not."""
    return _within(access_in(first), access_in(second)) != access_in(first)


def without_new_access(wanted: Bucket, current: Bucket) -> Bucket:
    """Return `wanted` with only the public access that `current` has too."""
    if not is_wider(wanted, current):
        return wanted
    if not is_wider(current, wanted):
        return Part.PUBLIC.copied(current, wanted)
    old, new = access_in(current), access_in(wanted)
    return PublicAccess.union([_within(old, new), _within(new, old)]).applied_to(wanted, "")


def with_disabled(bucket: Bucket, rules: Iterable[LifecycleRule]) -> Bucket:
    disabled = {it: replace(it, is_enabled=False) for it in rules}
    return replace(bucket, lifecycle=tuple(disabled.get(it, it) for it in bucket.lifecycle))


def restricted(wanted: Bucket, imported: Bucket) -> Bucket:
    """Return `imported` without the access and the rules that the source has withdrawn since."""
    bucket = Part.PUBLIC.copied(without_new_access(wanted, imported), imported)
    return with_disabled(bucket, set(imported.lifecycle) - set(wanted.lifecycle))


def publishes(wanted: Bucket, current: Bucket, name: str) -> bool:
    """Return True if anyone could read or list a page with the settings `wanted`, and not with `current`."""
    key, old, new = name[1:].partition("/")[2], access_in(current), access_in(wanted)
    return _opens(new, key) > _opens(old, key) or key.startswith(new.listable) > key.startswith(old.listable)


def deletes(rule: LifecycleRule, record: Record) -> bool:
    return bool(rule.expire_s or rule.expire_at or rule.expires_noncurrent) and covers(
        rule, Candidate.of(record)
    )


def exposure(config: ClusterConfig, bucket: Bucket, wanted: Bucket, *, has_keys: bool) -> str:
    """Return why objects would be more public in `bucket` than at the source, with a remedy, or ""."""
    name, access = bucket.name, access_in(wanted)
    is_inherited = stored_visibility(config.buckets | {name: bucket}, f"/{name}/") is Visibility.INHERITED
    if is_wider(bucket, wanted) or (is_inherited and not wanted.public):
        return f"/{name}/ is more public in dws than at the source; run `dws bucket set {name} --private`"
    for domain in config.domains.values():
        if domain.prefix.startswith(f"/{name}/"):
            keys = domain.prefix.removeprefix(f"/{name}/")
        elif domain.prefix == "/" and bucket.public is None:
            keys = ""
        else:
            continue
        if not _opens(access, f"{keys}*"):
            return f"the domain {domain.host} would publish its private objects; remove that domain"
    if not (has_keys or wanted.public):
        return "the cluster has no keys, so anyone could read its private objects; see `dws keys --help`"
    return ""
