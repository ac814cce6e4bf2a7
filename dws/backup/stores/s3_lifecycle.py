"""What the lifecycle rules of an S3 bucket do to the backups under one prefix."""

from collections.abc import Sequence
from typing import Final

from dws.backup.stores.interface import Lifecycle, StoreError
from dws.backup.stores.s3_client import Document

#: The storage classes whose objects cannot be read at once.
_ARCHIVES: Final = ("GLACIER", "DEEP_ARCHIVE")
#: The folders that a restore needs. The first has nearly all the bytes.
_FOLDERS: Final = ("packs/", "lists/", "snapshots/")


def lifecycle_of(rules: Sequence[Document], root: str) -> Lifecycle:
    """Return the effect of the rules on the backups whose keys start with `root`."""
    if not all("Status" in rule for rule in rules):
        raise StoreError("the lifecycle rules are not in the format of S3")  # as at Google Cloud Storage
    folders = [root + folder for folder in _FOLDERS]
    delays_days, is_harmful = [], False
    for rule in rules:
        selection = rule.get("Filter", {})
        selection = selection.get("And") or selection
        prefix = selection.get("Prefix") or rule.get("Prefix", "")
        # Backups have no tags.
        if rule["Status"] != "Enabled" or selection.get("Tag") or selection.get("Tags"):
            continue
        if any(it.startswith(prefix) or prefix.startswith(it) for it in folders):
            is_harmful |= _removes_current_objects(rule)
        has_size_limit = selection.get("ObjectSizeGreaterThan") or selection.get("ObjectSizeLessThan")
        expiry = rule.get("NoncurrentVersionExpiration", {})
        # A pack has only one version, so a rule that keeps the newest versions never deletes it.
        is_expired = "NoncurrentDays" in expiry and not expiry.get("NewerNoncurrentVersions")
        if is_expired and folders[0].startswith(prefix) and not has_size_limit:
            delays_days.append(expiry["NoncurrentDays"])
    return Lifecycle(min(delays_days, default=None), is_harmful)


def _removes_current_objects(rule: Document) -> bool:
    expiry = rule.get("Expiration", {})
    is_archived = any(it.get("StorageClass") in _ARCHIVES for it in rule.get("Transitions", ()))
    return bool(is_archived or expiry.get("Days") or expiry.get("Date"))
