"""The history policy and the lifecycle rules of a top-level folder: which versions stay, and for how long.

The balancer removes versions by these functions. The S3 gateway and an undo use them to predict that.
"""

from collections.abc import Iterable, Mapping
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct

from dws.errors import Refused
from dws.primitives.printable import shell_word
from dws.primitives.stored_times import credible
from dws.primitives.units import parse_history
from dws.protocol.extras import tags_in
from dws.protocol.messages import GOVERNANCE, ObjectLock, Record, Revision
from dws.protocol.names import RELEASES, RELEASES_FOLDER, kind_of
from dws.tenancy.records import ENABLED, FOREVER, ROOT, Bucket, LifecycleRule, LockSettings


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


#: The history of a new bucket, unless the setting `default_history` has another.
DEFAULT_HISTORY_S: Final = 7 * 86_400
#: The retention with which a restore marks an older version until its page is complete. It ended in 1970 and
#: protects nothing, so every bucket with S3 versioning accepts it.
PENDING: Final = ObjectLock(GOVERNANCE, 2.0)

_NO_SETTINGS: Final = Bucket(ROOT)


class HistoryPolicy(Struct, frozen=True):
    """The history settings that apply to a top-level folder, whether they are its own or those of `/`.

    Attributes:
        keep_s: How long replaced and removed versions are kept: 0, a number of seconds, or infinity.
        since: The Unix time at which the folder began to keep versions. See `complete_since`.
        versioning: The state of S3 versioning: "", "enabled" or "suspended".
        object_lock: None unless versions can be locked.
        lifecycle: The lifecycle rules that are enabled.
        inherited_version: The versions up to this number belong to a removed bucket of the same name.
    """

    keep_s: float = 0.0
    since: float = 0.0
    versioning: str = ""
    object_lock: LockSettings | None = None
    lifecycle: tuple[LifecycleRule, ...] = ()
    inherited_version: int = 0

    @property
    def keeps_versions(self) -> bool:
        """True if a replaced version may stay in the cluster."""
        return bool(self.keep_s or self.versioning)

    @property
    def is_tracked(self) -> bool:
        """True if the balancer records when each version becomes current."""
        return bool(self.keep_s or self.versioning or self.lifecycle)

    def complete_since(self, now: float) -> float | None:
        """Return the earliest Unix time to which the folder can be brought back, or None if there is none."""
        since = credible(self.since, now)
        if self.versioning == ENABLED:
            return since
        return max(since, now - self.keep_s) if self.keep_s else None

    def noncurrent_s(self, name: str) -> float:
        """Return the lowest age at which a rule may delete a page's noncurrent versions, or infinity."""
        rules = (it for it in self.lifecycle if it.expires_noncurrent and covers_name(it, name))
        return min((rule.noncurrent_s for rule in rules), default=inf) if self.versioning else inf

    def is_inherited(self, version: int) -> bool:
        return 0 < version <= self.inherited_version

    def check_own(self, version: int, what: str) -> None:
        """Raise Refused, with `what` as the subject, if a version is that of the bucket's predecessor."""
        if self.is_inherited(version):
            advice = "an admin can read it with `dws get --at`, or merge both with `dws bucket reopen`"
            raise Refused(f"{what} belongs to a removed bucket of this name; {advice}")


NO_HISTORY: Final = HistoryPolicy()


def folder_of(name: str) -> str:
    """Return the top-level folder whose settings apply to a page or prefix, or ROOT for a top-level file."""
    end = name.find("/", 1)
    return ROOT if end < 0 or name.startswith(RELEASES_FOLDER) else name[1:end]


def can_have_history(name: str) -> bool:
    """Return False for pages that never have a history: deploy locks, multipart parts and configuration."""
    return kind_of(name).has_history


def history_of(buckets: Mapping[str, Bucket], folder: str) -> HistoryPolicy:
    """Return the history policy of a top-level folder. Only the length of the history is inherited."""
    own = buckets.get(folder, _NO_SETTINGS)
    source = own if own.history_s is not None else buckets.get(ROOT, _NO_SETTINGS)
    keep_s = inf if source.history_s == FOREVER else float(source.history_s or 0)
    since = own.history_since if own.versioning == ENABLED else source.history_since
    rules = tuple(rule for rule in own.lifecycle if rule.is_enabled)
    inherited_version = own.identity.inherited_version
    return HistoryPolicy(keep_s, since, own.versioning, own.object_lock, rules, inherited_version)


def removed_during_upload(name: str) -> Refused:
    return Refused(f"the bucket of {name} was removed during the upload; upload the file again")


def default_history_s(setting: str) -> float:
    """Return the period that a value of the setting `default_history` stands for."""
    return parse_history(setting) if setting else DEFAULT_HISTORY_S


def purge_command(bucket: str = ROOT) -> str:
    """Return the command that purges a bucket's history. It never names `/`, which means all buckets."""
    return f"dws history {'NAME' if bucket == ROOT else shell_word(f'/{bucket}/')} --purge"


def history_remedy(bucket: str) -> str:
    """Return the advice for a bucket whose history fills the disks."""
    return (
        f"`{purge_command(bucket)} --erase` frees the space of all old versions that are not locked, and"
        f" `dws bucket set {shell_word(bucket)} --history TIME` keeps fewer of them; or add a disk"
    )
