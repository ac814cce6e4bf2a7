"""Keeps all backups under the Object Lock of their bucket.

A bucket locks an object for a period from its upload, but a pack is needed for as long as any backup refers
to it. Each run therefore makes sure that every needed object stays locked for that period from now.
"""

from collections.abc import Set
from concurrent.futures import Executor
from contextlib import nullcontext, suppress
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.base.reporter import Reporter
from dws.backup.base.side_checks import SideChecks
from dws.backup.encrypted.layout import RETENTION
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import run_ahead
from dws.backup.stores.interface import DefaultRetention, Store, StoreError, StoreUnavailable
from dws.backup.stores.survey import survey
from dws.errors import IntegrityError
from dws.tenancy.records.backup_results import BucketReport, LockState

#: Locks are extended by this multiple of the period, so that most runs extend only those of new objects.
_MARGIN: Final = 1.25


class Protection(Struct, frozen=True):
    """The needed objects that were stored before `stored_before` are locked until `until`."""

    mode: str = ""
    until: float = 0.0
    stored_before: float = 0.0

    def renewed(self, wanted: DefaultRetention, now: float) -> "Protection":
        """Return this protection if it is still enough, or else a new one that covers no object yet."""
        if self.mode == wanted.mode and wanted.period_s <= self.until - now <= wanted.period_s * _MARGIN:
            return self
        return Protection(wanted.mode, now + wanted.period_s * _MARGIN)


def extend_locks(
    metadata: MetadataStore, names: Set[str], pool: Executor, reporter: Reporter,
    checks: SideChecks | None = None, *, is_complete: bool = True,
) -> BucketReport:  # fmt: skip
    """Lock objects for the bucket's default retention period, if it has one. Return what the bucket does.

    Args:
        checks: Collects the errors of the store. Without it, they are raised.
        is_complete: False if `names` may lack needed objects, because a snapshot could not be read.
    """
    report, lock, outages = survey(metadata.store)
    for outage in outages:
        reporter.warn(str(outage))
    protection = Protection()
    attempt = checks.attempt if checks else nullcontext
    with attempt("reading the record of the locks"), suppress(IntegrityError):
        protection = metadata.get(RETENTION, Protection)
    with attempt("extending the Object Lock"):
        if isinstance(lock, StoreError):
            # Some credentials, such as R2's object tokens, can never read the settings of a bucket.
            if protection.mode or isinstance(lock, StoreUnavailable):
                raise lock
            reporter.warn(f"if the bucket has Object Lock, its locks are not extended: {lock}")
        elif lock.default:
            report = replace(report, lock=LockState.NOT_EXTENDED)
            protection = _extended(metadata.store, names, protection, lock.default, pool, reporter)
            if is_complete:
                report = replace(report, lock=LockState.LOCKED, locked_until=int(protection.until))
            # After a failure, a later run may need objects that this run has left out.
            if checks and checks.failed:
                protection = replace(protection, stored_before=0.0)
            metadata.put(RETENTION, protection)
        elif protection.mode:
            location = metadata.store.location
            reporter.warn(f"{location} has lost its default retention, so new backups are not locked")
    return report


def _extended(
    store: Store, names: Set[str], protection: Protection, wanted: DefaultRetention, pool: Executor,
    reporter: Reporter,
) -> Protection:  # fmt: skip
    stored = {each.name: each.modified for each in store.list() if each.name in names}
    # A host's wrong clock must not lock objects for years, so the time is that of the newest snapshot.
    now = max(stored.values())
    protection = protection.renewed(wanted, now)
    due = [name for name, modified in stored.items() if modified >= protection.stored_before]
    reporter.begin("extend the locks", len(due), unit="file")
    for _, request in run_ahead(pool, partial(store.retain, mode=wanted.mode, until=protection.until), due):
        request.result()
        reporter.advance()
    return Protection(wanted.mode, protection.until, now)
