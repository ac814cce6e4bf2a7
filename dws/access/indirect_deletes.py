"""The changes that remove content later or elsewhere, and therefore need the right to delete."""

from collections.abc import Collection

from msgspec.structs import replace

from dws.access.policy import Denial, decide_right
from dws.access.principal import Principal
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.lifecycle import covers_name
from dws.tenancy.records import SUSPENDED, Bucket, LifecycleRule
from dws.tenancy.records.restrictions import Right


def decide_settings(principal: Principal, bucket: Bucket, change: HistoryChange) -> Denial | None:
    """Return why a sender who may configure a bucket may not make this change. Stored rules may stay."""
    folder, stored = f"/{bucket.name}/", set(map(_without_labels, bucket.lifecycle))
    if change.versioning == SUSPENDED and (denial := _decide(principal, folder, "suspending versioning")):
        return denial
    for rule in change.lifecycle or ():
        if rule.is_enabled and rule.expires_anything and _without_labels(rule) not in stored:
            if denial := _decide(principal, folder + rule.prefix, "a lifecycle rule that expires objects"):
                return denial
    return None


def decide_tags(
    principal: Principal, bucket: Bucket, name: str, old: Collection[tuple[str, str]],
    new: Collection[tuple[str, str]],
) -> Denial | None:  # fmt: skip
    """Return why a sender may not give a stored object the tags that a lifecycle rule selects."""
    for rule in bucket.lifecycle:
        if covers_name(rule, name) and set(rule.tags).issubset(new) and not set(rule.tags).issubset(old):
            return _decide(principal, name, "a tag that a lifecycle rule selects")
    return None


def _decide(principal: Principal, name: str, cause: str) -> Denial | None:
    denial = decide_right(principal, Right.DELETE, name)
    return denial and denial._replace(text=f"{cause} can remove content, and {denial.text}")


def _without_labels(rule: LifecycleRule) -> LifecycleRule:
    """Return a rule without the parts that can change when an S3 client reads it and sends it back."""
    return replace(rule, id="", has_legacy_prefix=False)
