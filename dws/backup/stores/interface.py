"""The operations that encrypted backups need from a store, and the survey of its bucket's settings."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from dws.errors import DwsError, IntegrityError
from dws.tenancy.records.backups import BucketReport, LockState, SpaceState

_Setting = TypeVar("_Setting")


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


class Survey(NamedTuple):
    """The report for the operator, the settings that a backup acts on, and the errors behind the report."""

    report: BucketReport
    lock: LockSettings | StoreError
    outages: list[StoreUnavailable]


def survey(store: Store) -> Survey:
    """Read the settings of a store's bucket. A setting that cannot be read is reported as unknown."""
    lock, versioning, rules = _read(store.lock_settings), _read(store.is_versioned), _read(store.lifecycle)
    outages = [it for it in (lock, versioning, rules) if isinstance(it, StoreUnavailable)]
    report = BucketReport(int(time.time()), has_failed_check=bool(outages))
    match lock:
        case LockSettings(default=DefaultRetention(mode, period_s)):
            report = replace(report, lock=LockState.LOCKED, mode=mode.lower()[:16], retention_s=int(period_s))
            versioning = True  # Object Lock implies it, and the credentials may not be allowed to ask
        case LockSettings(is_enabled):
            report = replace(report, lock=LockState.NO_RETENTION if is_enabled else LockState.OFF)
    if isinstance(rules, Lifecycle):
        report = replace(report, has_harmful_rule=rules.is_harmful)
    return Survey(_with_space(report, versioning, rules), lock, outages)


def _with_space(
    report: BucketReport, versioning: bool | StoreError, rules: Lifecycle | StoreError
) -> BucketReport:
    if isinstance(versioning, StoreError):
        return report
    if not versioning:
        return replace(report, space=SpaceState.FREED)
    if isinstance(rules, StoreError):
        return replace(report, space=SpaceState.RULES_UNKNOWN)
    if rules.noncurrent_days is None:
        return replace(report, space=SpaceState.NEVER)
    return replace(report, space=SpaceState.DELAYED, delay_days=rules.noncurrent_days)


def _read(setting: Callable[[], _Setting]) -> _Setting | StoreError:
    try:
        return setting()
    except StoreError as error:
        return error
    except IntegrityError as error:  # the store took the request for that of a missing object
        return StoreError(str(error))
