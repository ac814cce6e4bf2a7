"""Changes to a bucket's history, S3 versioning, Object Lock and lifecycle rules, and their validation.

Every function raises BadRequest for an invalid value, and Refused for a change that is not allowed.
"""

from collections.abc import Callable, Mapping, Sequence
from math import ceil, inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import BadRequest, Refused
from dws.primitives.units import is_off, parse_history, period_text, years_in
from dws.primitives.years import YEARS_MAX, longest_years_s
from dws.protocol.limits import NAME_MAX_BYTES, TIME_MAX
from dws.protocol.messages import COMPLIANCE, LOCK_MODES
from dws.protocol.names import setting_error
from dws.tenancy.history import history_of
from dws.tenancy.records import (
    BY_ADMIN,
    ENABLED,
    FOREVER,
    ROOT,
    SUSPENDED,
    Bucket,
    LifecycleRule,
    LockLimits,
    LockSettings,
    check_bucket_size,
)

PERIOD_MAX_S: Final = longest_years_s(YEARS_MAX)
_RULE_ID_MAX: Final = 255
_KEEP_NONCURRENT_MAX: Final = 10_000
_SIZE_MAX_BYTES: Final = 2**63 - 1


class HistoryChange(Struct, frozen=True):
    """New values for some of a bucket's settings. None leaves a setting as it is."""

    history_s: float | None = None
    versioning: str | None = None
    object_lock: LockSettings | None = None
    lifecycle: Sequence[LifecycleRule] | None = None
    allows_compliance: bool | None = None
    retention_max_s: int | None = None

    @property
    def text(self) -> str:
        """The change as the audit log shows it, or "" if it changes nothing."""
        parts = []
        if self.history_s is not None:
            period = {0: "off", inf: "forever"}.get(self.history_s) or f"{ceil(self.history_s):,} s"
            parts.append(f"history {period}")
        if self.versioning is not None:
            parts.append(f"versioning {self.versioning}")
        if (lock := self.object_lock) is not None:
            parts.append(f"Object Lock {lock.mode} {lock.retain_s:,} s" if lock.mode else "Object Lock")
        if self.lifecycle is not None:
            parts.append(f"lifecycle rules: {len(self.lifecycle)}")
        if self.allows_compliance is not None:
            parts.append(f"compliance mode {'allowed' if self.allows_compliance else 'only for admins'}")
        if (max_s := self.retention_max_s) is not None:
            parts.append(f"longest retention {max_s:,} s" if max_s else "no longest retention")
        return ", ".join(parts)


def changed(bucket: Bucket, change: HistoryChange, before: Mapping[str, Bucket], now: float) -> Bucket:
    """Return `bucket` with the change applied. `before` has the stored settings of the bucket and of `/`."""
    if change == HistoryChange():
        return bucket
    if bucket.name == ROOT and change != HistoryChange(change.history_s):
        raise BadRequest("versioning, Object Lock and lifecycle rules apply to one bucket, and not to /")
    bucket = replace(bucket, history_since=_complete_since(before, bucket.name, now))
    if change.history_s is not None:
        bucket = replace(bucket, history_s=_checked_history(change.history_s))
    if change.object_lock is not None:
        if bucket.object_lock is None and bucket.belongs_to_admin:
            bucket = replace(bucket, creator=BY_ADMIN, lock_limits=bucket.lock_limits or LockLimits())
        bucket = replace(bucket, object_lock=_checked_lock(change.object_lock), versioning=ENABLED)
    if change.versioning is not None:
        bucket = replace(bucket, versioning=_checked_versioning(change.versioning, bucket))
    if change.lifecycle is not None:
        bucket = replace(bucket, lifecycle=_checked_rules(change.lifecycle, bucket))
        check_bucket_size(bucket, "too many lifecycle rules")
    return _with_lock_limits(bucket, change)


def parse_retention(text: str, to_seconds: Callable[[str], float] = parse_history) -> LockSettings:
    """Parse a default retention such as `governance:30d` or `off`. Raises ValueError."""
    mode, _, period = text.partition(":")
    mode = mode.strip().lower()
    if is_off(mode) and not period:
        return LockSettings()
    if mode not in LOCK_MODES or not period or not 0 < (period_s := to_seconds(period)) < inf:
        wanted = "governance:30d, compliance:1y or off"
        raise ValueError(f"{text!r} is not a mode and a period: write {wanted}")
    retain_s = ceil(period_s)
    whole_years = LockSettings.for_years(mode, int(years_in(period)))
    return whole_years if whole_years.retain_s == retain_s else LockSettings(mode, retain_s)


def _with_lock_limits(bucket: Bucket, change: HistoryChange) -> Bucket:
    limits, default = bucket.lock_limits, bucket.object_lock or LockSettings()
    if change.allows_compliance is not None:
        limits = replace(limits or LockLimits(), allows_compliance=change.allows_compliance)
    if change.retention_max_s is not None:
        _check_seconds("the longest retention", change.retention_max_s)
        limits = replace(limits or LockLimits(), retention_max_s=change.retention_max_s)
    if limits and 0 < limits.retention_max_s < default.retain_s:
        raise Refused(
            f"a default retention of {period_text(default.retain_s)} exceeds the bucket's limit of"
            f" {period_text(limits.retention_max_s)}; an admin can change --retention or --max-retention"
        )
    if limits and limits.allows_compliance is False and default.mode == COMPLIANCE:
        raise Refused(
            "a bucket cannot have both --no-allow-compliance and a default retention in compliance mode;"
            " add `--retention off` or a governance retention, or else pass --allow-compliance"
        )
    return replace(bucket, lock_limits=limits)


def after_removal(bucket: Bucket, before: Mapping[str, Bucket], now: float) -> Bucket:
    """Return a removed bucket without its S3 settings. Its history stays, so the removal can be undone."""
    since = _complete_since(before, bucket.name, now) if bucket.history_s else 0.0
    return replace(bucket.without_s3_settings(), history_since=since)


def _complete_since(buckets: Mapping[str, Bucket], name: str, now: float) -> float:
    since = history_of(buckets, name).complete_since(now)
    return now if since is None else since


def _checked_history(history_s: float) -> int:
    if history_s == inf:
        return FOREVER
    if type(history_s) not in (int, float) or not 0 <= history_s <= PERIOD_MAX_S:
        wanted = "0 for none, seconds up to 100 years, or math.inf to keep versions forever"
        raise BadRequest(f"history_s must be {wanted}, got {history_s!r}")
    return ceil(history_s)


def _checked_versioning(versioning: str, bucket: Bucket) -> str:
    if versioning not in (ENABLED, SUSPENDED):
        raise BadRequest(f"versioning must be {ENABLED!r} or {SUSPENDED!r}, got {versioning!r}")
    if versioning == SUSPENDED and bucket.object_lock is not None:
        raise Refused(f"versioning cannot be suspended, because the bucket {bucket.name!r} has Object Lock")
    return versioning


def _checked_lock(settings: LockSettings) -> LockSettings:
    if not isinstance(settings, LockSettings):
        raise TypeError(f"object_lock: expected LockSettings, not {type(settings).__name__}")
    _check_seconds("a default retention", settings.retain_s)
    if type(settings.years) is not int or not 0 <= settings.years <= YEARS_MAX:
        raise BadRequest(f"years must be a whole number up to {YEARS_MAX}, got {settings.years!r}")
    if settings.mode not in (LOCK_MODES if settings.retain_s else ("",)):
        raise BadRequest(f"a default retention needs both a period and a mode ({' or '.join(LOCK_MODES)})")
    return settings


def _checked_rules(rules: Sequence[LifecycleRule], bucket: Bucket) -> tuple[LifecycleRule, ...]:
    for rule in rules:
        _check_rule(rule)
        _check_filter(rule)
        # A stored rule with an invalid prefix must not block changes to the other rules.
        if all(rule.prefix != stored.prefix for stored in bucket.lifecycle):
            check_prefix(rule.prefix)
    ids = [rule.id for rule in rules if rule.id]
    if len(set(ids)) < len(ids):
        raise BadRequest("two lifecycle rules have the same id")
    return tuple(rules)


def _check_rule(rule: LifecycleRule) -> None:
    if not isinstance(rule, LifecycleRule):
        raise TypeError(f"lifecycle: expected LifecycleRule objects, not {type(rule).__name__}")
    values = (rule.id, rule.prefix, rule.is_enabled, rule.expire_markers, rule.has_legacy_prefix)
    if tuple(map(type, values)) != (str, str, bool, bool, bool):
        raise TypeError("a lifecycle rule's id and prefix must be str, and its flags must be bool")
    for age_s in (rule.expire_s, rule.noncurrent_s, rule.abort_s):
        _check_seconds("an age in a lifecycle rule", age_s)
    if type(rule.expire_at) is not int or not 0 <= rule.expire_at <= TIME_MAX:
        raise BadRequest(f"expire_at must be whole seconds since 1970, got {rule.expire_at!r}")
    if type(count := rule.keep_noncurrent) is not int or not 0 <= count <= _KEEP_NONCURRENT_MAX:
        raise BadRequest(
            f"a lifecycle rule can keep 0 to {_KEEP_NONCURRENT_MAX:,} noncurrent versions, got {count!r}"
        )
    if not (rule.expires_anything or rule.abort_s):
        raise BadRequest("a lifecycle rule needs at least one action")
    if len(rule.id) > _RULE_ID_MAX or len(rule.prefix) > NAME_MAX_BYTES:
        limits = f"{_RULE_ID_MAX} characters, and its prefix {NAME_MAX_BYTES:,}"
        raise BadRequest(f"the id of a lifecycle rule may have {limits}")


def _check_filter(rule: LifecycleRule) -> None:
    if type(rule.tags) is not tuple or not all(map(_is_tag, rule.tags)):
        raise TypeError('the tags of a lifecycle rule must be a tuple of pairs, such as (("state", "old"),)')
    if len({key for key, _ in rule.tags if key}) < len(rule.tags):
        raise BadRequest("the tags of a lifecycle rule must have different keys, and no empty one")
    lower, upper = rule.larger_than_bytes, rule.smaller_than_bytes
    for size in (lower, upper):
        if size is not None and (type(size) is not int or not 0 <= size <= _SIZE_MAX_BYTES):
            raise BadRequest(f"a size in a lifecycle rule must be a whole number of bytes, got {size!r}")
    if upper is not None and upper <= (lower or 0):
        raise BadRequest(f"a lifecycle rule's upper size limit must exceed {lower or 0:,}, got {upper:,}")
    if rule.has_filter and (rule.expire_markers or rule.abort_s):
        raise BadRequest(
            "a lifecycle rule that filters by tag or size cannot remove delete markers or abort uploads;"
            " put that action into a rule with only a prefix"
        )


def _is_tag(tag: object) -> bool:
    return type(tag) is tuple and tuple(map(type, tag)) == (str, str)


def _check_seconds(what: str, seconds: int) -> None:
    if type(seconds) is not int or not 0 <= seconds <= PERIOD_MAX_S:
        raise BadRequest(f"{what} must be a whole number of seconds up to 100 years, got {seconds!r}")


def prefix_problem(prefix: str) -> str | None:
    """Return why a lifecycle prefix is invalid, as a predicate such as "is a URL", or None if it is valid."""
    if "://" in prefix:
        return "is a URL"
    if prefix.startswith("/"):
        return "is not relative to the bucket"
    if "*" in prefix:
        return "has a *, which is not a wildcard here"
    # The last segment may be the start of a longer one, as `logs/.` is of `logs/.cache`.
    return setting_error(f"/b/{prefix}x")


def check_prefix(prefix: str) -> None:
    """Raise BadRequest if a new lifecycle rule may not have this prefix."""
    if problem := prefix_problem(prefix):
        raise BadRequest(
            f"the lifecycle prefix {prefix[:80]!r} {problem}; write only the start of the names within the"
            " bucket, such as logs/"
        )
