"""The objects of the S3 server that an import reads, and the parsers for their listings, tags and locks.

The parsers raise ValueError for bad input.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote_plus
from xml.etree.ElementTree import Element

import msgspec

from dws.backup.stores.interface import StoreError
from dws.backup.stores.s3_reader import AMAZON_SERVER, parse_xml
from dws.errors import DwsError

#: The version ID of an object that was written without versioning.
NULL_VERSION: Final = "null"

ENCRYPTION: Final = "x-amz-server-side-encryption"
LOCK_MODE: Final = "x-amz-object-lock-mode"
LEGAL_HOLD: Final = "x-amz-object-lock-legal-hold"
_RETAIN_UNTIL: Final = "x-amz-object-lock-retain-until-date"
_ARCHIVES: Final = ("GLACIER", "DEEP_ARCHIVE", "INTELLIGENT_TIERING")
_ENTRIES: Final = ("Version", "DeleteMarker", "Contents")


class Unreadable(DwsError):
    """One version or setting cannot be imported, but others can. The message is only the reason."""


class Labels(NamedTuple):
    """A version's tags and lock. Unlike its content and headers, they can change while its date stays."""

    #: Sorted by key.
    tags: tuple[tuple[str, str], ...] = ()
    #: GOVERNANCE, COMPLIANCE or "".
    retention_mode: str = ""
    #: A Unix time, which may have passed.
    retain_until: float = 0.0
    has_legal_hold: bool = False
    #: True if the source refused to show the tags or the lock, so that the version may have more.
    is_partial: bool = False

    @property
    def is_locked(self) -> bool:
        return bool(self.retention_mode) or self.has_legal_hold


class SourceVersion(NamedTuple):
    """A version of an object, or a delete marker, as the source lists it."""

    key: str
    version_id: str
    #: A Unix time, with milliseconds at MinIO. Replacing the headers of an object changes it too.
    modified: float
    size_bytes: int = 0
    #: Without quotes.
    etag: str = ""
    is_delete_marker: bool = False
    #: Why this version cannot be imported, if the listing already shows that.
    obstacle: str = ""
    #: Only MinIO lists these. `SourceBucket.labels` works with every store.
    listed_labels: Labels | None = None
    is_latest: bool = False
    #: True for a storage class whose objects may have to be restored before they can be read.
    may_be_archived: bool = False


class SourceKey(NamedTuple):
    """A key with its versions and delete markers, oldest first."""

    key: str
    versions: tuple[SourceVersion, ...]


class Details(NamedTuple):
    """What a version has besides content. Header names are in lower case, and values are Latin-1 text."""

    headers: dict[str, str]
    labels: Labels


class BucketListing(NamedTuple):
    """A store's buckets, with the Unix time of each one's creation."""

    owner_id: str
    created_at: dict[str, float]


class ListingPage(NamedTuple):
    """Versions by key, newest first. `following` has the parameters for the next page, if there is one."""

    versions: list[SourceVersion]
    following: dict[str, str]
    folders: tuple[str, ...] = ()


class _BucketUsage(msgspec.Struct):
    name: str
    objects: int


class _AccountInfo(msgspec.Struct, rename="pascal"):
    buckets: list[_BucketUsage] | None


def parse_key_counts(body: bytes) -> dict[str, int]:
    """Return the number of keys in each bucket, from the account information that MinIO gives any user."""
    try:
        return {it.name: it.objects for it in msgspec.json.decode(body, type=_AccountInfo).buckets or ()}
    except msgspec.DecodeError as error:
        raise ValueError(f"invalid account information: {error}") from error


def parse_buckets(body: bytes) -> BucketListing:
    root = parse_xml(body, "ListAllMyBucketsResult")
    dates = {it.findtext("Name", ""): it.findtext("CreationDate") for it in root.iter("Bucket")}
    created_at = {name: _unix_time(date) if date else 0.0 for name, date in sorted(dates.items())}
    return BucketListing(root.findtext("Owner/ID", ""), created_at)


def parse_page(body: bytes, *, has_versions: bool, decrypt: bool) -> ListingPage:
    """Parse the response to ListObjectVersions, ListObjectsV2 or ListObjects."""
    root = parse_xml(body, "ListVersionsResult" if has_versions else "ListBucketResult")
    is_encoded = root.findtext("EncodingType") == "url"

    def key_in(parent: Element, name: str) -> str:
        text = parent.findtext(name, "")
        return unquote_plus(text, errors="strict") if is_encoded else text

    versions = [_version(it, key_in(it, "Key"), decrypt) for it in root if it.tag in _ENTRIES]
    folders = tuple(key_in(it, "Prefix") for it in root.findall("CommonPrefixes"))
    if root.findtext("IsTruncated") == "false":
        return ListingPage(_in_order(versions), {}, folders)
    markers = {
        "key-marker": key_in(root, "NextKeyMarker"),
        "version-id-marker": root.findtext("NextVersionIdMarker"),
        "continuation-token": root.findtext("NextContinuationToken"),
    }
    if not (has_versions or markers["continuation-token"]):
        # Stores disagree about the encoding of NextMarker, so it is used only if it cannot be ambiguous.
        marker = root.findtext("NextMarker", "")
        is_clear = marker and marker == unquote_plus(marker)
        markers["marker"] = versions[-1].key if versions and not is_clear else key_in(root, "NextMarker")
    if not (following := {name: value for name, value in markers.items() if value}):
        raise ValueError("the store did not say where its listing continues")
    return ListingPage(_in_order(versions), following, folders)


def grouped_by_key(versions: Iterable[SourceVersion], bucket: str) -> Iterator[SourceKey]:
    """Group a listing by key. Raises StoreError unless the keys ascend, which a comparison relies on."""
    previous = ""
    for key, group in groupby(versions, attrgetter("key")):
        if key <= previous:
            raise StoreError(f"cannot import s3://{bucket}: the store lists {key!r} after {previous!r}")
        previous = key
        # A key's versions can be listed again if the version at the end of a page is deleted meanwhile.
        distinct = {it.version_id: it for it in group}
        yield SourceKey(key, tuple(reversed(distinct.values())))


def parse_tags(body: bytes) -> tuple[tuple[str, str], ...]:
    tags = parse_xml(body, "Tagging").iter("Tag")
    return tuple(sorted((it.findtext("Key", ""), it.findtext("Value", "")) for it in tags))


def parse_lock(body: bytes) -> dict[str, str]:
    """Return a version's retention or its legal hold in the form of headers."""
    root = parse_xml(body, "Retention", "LegalHold", "ObjectLockRetention", "ObjectLockLegalHold")
    names = {"Mode": LOCK_MODE, "RetainUntilDate": _RETAIN_UNTIL, "Status": LEGAL_HOLD}
    return {names[it.tag]: it.text or "" for it in root if it.tag in names}


def labels_in(headers: Mapping[str, str], tags: tuple[tuple[str, str], ...]) -> Labels:
    mode = headers.get(LOCK_MODE, "").upper()
    until = _unix_time(headers.get(_RETAIN_UNTIL, "")) if mode else 0.0
    return Labels(tags, mode, until, headers.get(LEGAL_HOLD, "").upper() == "ON")


def encryption_obstacle(headers: Mapping[str, str], decrypt: bool) -> str:
    """Return why an object's encryption prevents its import, or "" if it does not."""
    if f"{ENCRYPTION}-customer-algorithm" in headers:
        return "it is encrypted with a key that only its application has (SSE-C)"
    # Amazon's default encryption cannot be turned off, so it does not show that the owner wants any.
    is_default = (headers.get("server"), headers.get(ENCRYPTION)) == (AMAZON_SERVER, "AES256")
    if (ENCRYPTION in headers or uses_kms(headers)) and not (is_default or decrypt):
        return "it is encrypted in the source, and dws would store it unencrypted; --decrypt allows that"
    return ""


def uses_kms(headers: Mapping[str, str]) -> bool:
    """Return True if an object is encrypted with a key from a key management service."""
    return "kms" in headers.get(ENCRYPTION, "") or "x-goog-encryption-kms-key-name" in headers


def bare_etag(text: str) -> str:
    return text.removeprefix("W/").strip('"')


def _version(entry: Element, key: str, decrypt: bool) -> SourceVersion:
    version_id = entry.findtext("VersionId") or NULL_VERSION
    modified = _unix_time(entry.findtext("LastModified", ""))
    is_latest = entry.findtext("IsLatest") != "false"
    if entry.tag == "DeleteMarker":
        return SourceVersion(key, version_id, modified, is_delete_marker=True, is_latest=is_latest)
    obstacle, labels = "", None
    # MinIO adds Internal to an entry whose metadata the credentials may read.
    if entry.find("Internal") is not None:
        # A lock that was changed later has a name in lower case, which must win, and so sorts last.
        fields = sorted((it.tag, it.text or "") for parent in entry.findall("UserMetadata") for it in parent)
        headers = {name.lower(): value for name, value in fields}
        tags = parse_qsl(text, keep_blank_values=True) if (text := entry.findtext("UserTags")) else []
        obstacle, labels = encryption_obstacle(headers, decrypt), labels_in(headers, tuple(sorted(tags)))
    size_bytes, etag = int(entry.findtext("Size", "")), bare_etag(entry.findtext("ETag", ""))
    if not etag.isprintable():
        raise ValueError(f"the ETag {etag!r} is not valid")
    return SourceVersion(
        key, version_id, modified, size_bytes, etag, False, obstacle, labels, is_latest,
        may_be_archived=entry.findtext("StorageClass") in _ARCHIVES,
    )  # fmt: skip


def _in_order(versions: list[SourceVersion]) -> list[SourceVersion]:
    """Sort a page by key. Times can tie, so they count only if the delete markers are listed apart."""
    runs = [list(run) for _, run in groupby(versions, attrgetter("is_delete_marker"))]
    if len(runs) == 2:
        versions = list(merge(*runs, key=lambda it: (it.key, not it.is_latest, -it.modified)))
    return sorted(versions, key=attrgetter("key"))


def _unix_time(text: str) -> float:
    moment = datetime.fromisoformat(text)
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
