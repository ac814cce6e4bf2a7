"""The operations that encrypted backups need from a store."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from dws.errors import DwsError


class StoreError(DwsError):
    """A request to a backup store failed. The message names the store and the cause."""


class StoreDenied(StoreError):
    """The store's credentials do not allow a request."""


class StoreFull(StoreError):
    """The store has no space left, or a quota is used up."""


class StoreUnavailable(StoreError):
    """The store is down, is throttling requests or has reached a daily cap. A later request may succeed."""


FULL_REMEDY: Final = "add space, or delete old backups with `dws backup TARGET --prune-only --keep N`"


class StoredObject(NamedTuple):
    """An object in a listing. `modified` is a Unix time by the store's clock."""

    name: str
    size_bytes: int
    modified: float


class DefaultRetention(NamedTuple):
    """The Object Lock that a bucket gives to each new object."""

    mode: str
    period_s: float


class LockSettings(NamedTuple):
    """A bucket's Object Lock. Without a default retention, it locks nothing."""

    is_enabled: bool = False
    default: DefaultRetention | None = None


class Lifecycle(NamedTuple):
    """The effect of a bucket's lifecycle rules on the backups.

    Attributes:
        noncurrent_days: How long a bucket with versioning keeps a deleted object, or None for ever.
        is_harmful: True if a rule deletes or archives objects that backups still need.
    """

    noncurrent_days: int | None = None
    is_harmful: bool = False


class Store(Protocol):
    """Objects with names such as `packs/3fa9`. All methods are thread-safe, and may raise StoreError."""

    @property
    def location(self) -> str:
        """The URL or the path, without a trailing slash, for messages."""

    def list(self, folder: str = "") -> Iterator[StoredObject]:
        """Yield the objects in a folder such as `packs/`, or all objects, in any order."""

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Return an object, or as much of a range as it has. Raise IntegrityError if it is missing."""

    def put(self, name: str, data: bytes) -> None:
        """Create or replace an object, atomically and durably."""

    def delete(self, names: Sequence[str]) -> None:
        """Durably delete those of the objects that exist. A versioned bucket only hides them."""

    def lock_settings(self) -> LockSettings:
        """Return the bucket's Object Lock."""

    def is_versioned(self) -> bool:
        """Return True if deleted objects may stay in the bucket as noncurrent versions."""

    def lifecycle(self) -> Lifecycle:
        """Return the effect of the bucket's lifecycle rules."""

    def retain(self, name: str, mode: str, until: float) -> None:
        """Extend an object's lock to a Unix time. A lock that lasts longer stays as it is."""

    def close(self) -> None:
        """Close the connections."""
