"""Asks a store whether it locks backups, and whether pruning frees space."""

import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from dws.backup.stores.interface import (
    DefaultRetention,
    Lifecycle,
    LockSettings,
    Store,
    StoreError,
    StoreUnavailable,
)
from dws.errors import IntegrityError
from dws.tenancy.records.backup_results import BucketReport, LockState, SpaceState

_Setting = TypeVar("_Setting")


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
