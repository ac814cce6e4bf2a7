"""The objects of the S3 server that an import reads."""

from typing import Final, NamedTuple

from dws.errors import DwsError

#: The version ID of an object that was written without versioning.
NULL_VERSION: Final = "null"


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
