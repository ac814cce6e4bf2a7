"""Which versions a lifecycle rule covers, and when they expire.

The balancer removes versions by these functions. The S3 gateway and an undo use them to predict that.
"""

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from dws.protocol.extras import tags_in
from dws.protocol.messages import Record, Revision
from dws.protocol.namespace import RELEASES, kind_of
from dws.tenancy.records import LifecycleRule


class Candidate(NamedTuple):
    """The properties of a version by which rules select it."""

    name: str
    size_bytes: int
    packed_extra: bytes

    @classmethod
    def of(cls, record: Record) -> "Candidate":
        return cls(record.name, record.size, record.packed_extra)


class Expiry(NamedTuple):
    """The Unix time from which a page is removed, and the rule that removes it."""

    at: float
    rule: LifecycleRule


def covers_name(rule: LifecycleRule, name: str) -> bool:
    """Return True if a rule is enabled, and a page of its bucket has its prefix."""
    return rule.is_enabled and name[1:].partition("/")[2].startswith(rule.prefix)


def covers(rule: LifecycleRule, version: Candidate) -> bool:
    """Return True if a version meets all conditions of a rule. As in S3, both size limits are exclusive."""
    return (
        covers_name(rule, version.name)
        and (rule.larger_than_bytes is None or version.size_bytes > rule.larger_than_bytes)
        and (rule.smaller_than_bytes is None or version.size_bytes < rule.smaller_than_bytes)
        and (not rule.tags or set(rule.tags).issubset(tags_in(version.packed_extra)))
    )


def age_start(current: Revision, now: float) -> float:
    """Return the Unix time from which the age of a current version counts. An unknown age starts now."""
    return current.since or current.noticed_at or now


def current_due_at(rule: LifecycleRule, since: float) -> float:
    """Return when a rule removes a page that it covers and whose age counts from `since`, or infinity."""
    return min(rule.expire_at or inf, since + (rule.expire_s or inf))


def noncurrent_due_at(rule: LifecycleRule, revision: Revision, newer_count: int) -> float:
    """Return when a rule deletes a noncurrent version that it covers, or infinity.

    Args:
        newer_count: The number of the page's newer noncurrent versions that the rule covers.
    """
    if not rule.expires_noncurrent or newer_count < rule.keep_noncurrent:
        return inf
    return revision.until + rule.noncurrent_s


def expiry_of(rules: Iterable[LifecycleRule], current: Candidate, since: float) -> Expiry | None:
    """Return the earliest expiry of a current version whose age counts from `since`, or None."""
    # A site that lost some files of its releases would be broken. Deploys remove old releases.
    if kind_of(current.name) in RELEASES:
        return None
    expiries = (Expiry(current_due_at(rule, since), rule) for rule in rules)
    covering = (it for it in expiries if it.at < inf and covers(it.rule, current))
    return min(covering, key=lambda it: it.at, default=None)
