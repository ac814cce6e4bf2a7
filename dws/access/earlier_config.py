"""Works out from the audit log who could read pages at an earlier time. In doubt, they were private."""

from collections.abc import Sequence
from typing import Final

from dws.access.public_access import PublicAccess
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig, PasswordSetting
from dws.tenancy.passwords import FIRST_MARK
from dws.tenancy.records import ROOT, Bucket, Domain

_SAME_CALL_S: Final = 1.0
_VISIBILITY_DETAILS: Final = ("public", "private", "no public", "listable")


def affected_prefix(entry: AuditEntry) -> str:
    """Return the folder whose domain, password or visibility an audit entry is about, or ""."""
    if entry.action in ("domain add", "domain set", "domain rm") and entry.detail.startswith("/"):
        return entry.detail.removesuffix(", with its certificate")
    if entry.action in ("password set", "password rm") and not entry.detail.endswith("previews only"):
        return entry.target
    if entry.action.startswith("bucket ") and entry.detail.startswith(_VISIBILITY_DETAILS):
        return ROOT if entry.target == ROOT else f"/{entry.target}/"
    return ""


def opens(entry: AuditEntry) -> bool:
    return entry.action in ("domain add", "domain set", "password rm") or entry.detail.startswith("public")


def rewound(
    config: ClusterConfig, earlier: Sequence[AuditEntry], later: Sequence[AuditEntry]
) -> ClusterConfig:
    """Return `config` as it was between two parts of the log, whose entries have an `affected_prefix`."""
    then = ClusterConfig((), config.private)
    then.buckets, then.domains, then.passwords = (
        dict(config.buckets),
        dict(config.domains),
        dict(config.passwords),
    )
    last = {(it.action.split()[0], it.target): it for it in earlier}
    for entry in reversed(later):
        target, before = entry.target, last.get((entry.action.split()[0], entry.target))
        match entry.action:
            case "domain add" | "domain set":
                then.domains.pop(target, None)
            case "domain rm":
                then.domains[target] = Domain(target, affected_prefix(entry))
            case "password rm":
                then.passwords.setdefault((target, False), PasswordSetting(target))
            case "password set":
                # The lack of an earlier entry proves nothing, because entries expire.
                if entry.detail.startswith(FIRST_MARK):
                    then.passwords.pop((target, False), None)
            case _:
                then.buckets[target] = _bucket_between(
                    then.buckets.get(target, Bucket(target)), before, entry
                )
    return then


def _bucket_between(bucket: Bucket, before: AuditEntry | None, after: AuditEntry) -> Bucket:
    if before is None:
        # A folder has no visibility of its own until its record is created, a moment before that entry.
        return bucket.with_visibility(None if after.at < bucket.created_at + _SAME_CALL_S else False)
    if before.detail.startswith("public: "):
        return PublicAccess.of_audit_detail(before.detail).applied_to(bucket, "")
    return bucket.with_visibility(before.detail.startswith("public"))
