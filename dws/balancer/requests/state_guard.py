"""Applies `dws.tenancy.state_rules` to a batch when it is opened, and again when it commits.

The rules read the visible catalog. A batch that passes them therefore waits while a commit that could change
the answer is still being written. An open upload does not delay the removal of its bucket, because its client
may be slow or gone. The upload fails instead.
"""

from collections.abc import Collection, Iterator
from itertools import chain

from dws.balancer.core.clock import Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.requests.batch import Batch
from dws.balancer.requests.losses import Losses
from dws.catalog.catalog import Catalog
from dws.catalog.tables import DamagedCatalog
from dws.errors import DwsError, NotAllowed, Refused
from dws.primitives.stored_times import CLOCK_SKEW_S
from dws.protocol.extras import unpack_extra
from dws.protocol.messages import Action, Error, ObjectLock
from dws.protocol.names import AUDIT_PREFIX, MULTIPART_PARTS
from dws.tenancy.audit import BUCKET_REMOVAL_ACTION
from dws.tenancy.history import folder_of, removed_during_upload
from dws.tenancy.records import BUCKETS, KEYS, AccessKey, bucket_in, bucket_page, key_in
from dws.tenancy.records.kind import KINDS
from dws.tenancy.records.registry import check_bucket_unused
from dws.tenancy.state_rules import check_key_ids, check_removable, lock_refusal


class StateGuard:
    def __init__(self, catalog: Catalog, decisions: CommitQueue, clock: Clock, losses: Losses) -> None:
        self._catalog = catalog
        self._tenants = catalog.tenants
        self._decisions = decisions
        self._clock = clock
        self._losses = losses

    def error(self, batch: Batch, now: float) -> Error | None:
        """Return an error if the batch breaks a rule, given the visible catalog."""
        if batch.orphaned_page:
            return Error.of(removed_during_upload(batch.orphaned_page))
        try:
            self._check_locks(batch, now)
            self._losses.check_discards(batch.steps)
            if keys := _keys_in(batch):
                check_key_ids(keys, self._tenants.config.keys)
            for name in self._removed_buckets(batch):
                self._check_removable(name)
            if self._clock.is_checked:
                self._check_default_locks(batch, now)
                self._check_removal_times(batch, now)
        except DamagedCatalog:
            raise
        except DwsError as refusal:
            return Error.of(refusal)
        return None

    def must_wait(self, batch: Batch) -> bool:
        """Return True if a commit that is not visible yet could make the batch break a rule."""
        prefixes = {bucket_page(folder_of(name)) for name, _ in _limited_locks(batch)}
        if any(not key.revoked_at for key in _keys_in(batch)):
            prefixes.add(KEYS)
        for name in self._removed_buckets(batch):
            prefixes.update(
                _folders_of(name), (it.prefix for it in KINDS.values() if not it.ends_with_bucket)
            )
        return bool(prefixes) and self._decisions.has_unwritten(tuple(prefixes))

    def committing(self, batch: Batch, uncommitted: Collection[Batch]) -> None:
        """Make the open uploads fail whose bucket this batch removes."""
        for folders in map(_folders_of, self._removed_buckets(batch)):
            for upload in uncommitted:
                inside = (name for name in upload.pages if name.startswith(folders))
                upload.orphaned_page = next(inside, upload.orphaned_page)

    def _check_locks(self, batch: Batch, now: float) -> None:
        # No lock is committed before the clock is set; see `HistoryPlanner.must_wait`.
        for name, lock in _limited_locks(batch) if self._clock.is_set else ():
            bucket = self._tenants.buckets.get(folder_of(name))
            if bucket and (reason := lock_refusal(bucket, lock, self._clock.wall(now))):
                raise NotAllowed(f"permission denied: cannot lock {name:.300} with the write role: {reason}")

    def _check_default_locks(self, batch: Batch, now: float) -> None:
        """Refuse a default Object Lock while the clock may be far ahead, because its end date is final."""
        if self._clock.is_plausible(self._clock.bounds(now)[1], now):
            return
        for name, page in batch.pages.items():
            default = self._tenants.policy_of(folder_of(name)).object_lock
            if default and default.mode and not (page.lock and page.lock.mode):
                raise Refused(f"cannot date the default lock of {name:.300}: {self._clock.warning(now)}")

    def _check_removal_times(self, batch: Batch, now: float) -> None:
        """Refuse a bucket's removal with a wrong time, because that time decides which grants end."""
        for page, extra in _extras_below(BUCKETS, batch):
            bucket = bucket_in(page.removeprefix(BUCKETS), extra)
            if (at := bucket.removed_at) and _is_removal(batch) and not self._clock.is_plausible(at, now):
                error_s = at - self._clock.wall(now)
                cause = f"the client's clock is off by {error_s:+,.0f} s"
                cause = self._clock.warning(now) if abs(error_s) < CLOCK_SKEW_S else cause
                raise Refused(f"cannot remove the bucket {bucket.name!r} until the clocks are right: {cause}")

    def _removed_buckets(self, batch: Batch) -> Iterator[str]:
        """Yield the buckets that a batch removes. Restoring the record of an earlier removal removes none."""
        for page, extra in _extras_below(BUCKETS, batch):
            bucket = bucket_in(page.removeprefix(BUCKETS), extra)
            if (stored := self._tenants.buckets.get(bucket.name)) is not None:
                is_new = stored.removed_at != bucket.removed_at
            else:
                is_new = _is_removal(batch)
            if bucket.removed_at and is_new:
                yield bucket.name

    def _check_removable(self, name: str) -> None:
        catalog, config, folder = self._catalog, self._tenants.config, f"/{name}/"
        usage, listed = self._tenants.usage_of(name), self._tenants.folders[name].listed
        check_removable(
            name, usage.pages, usage.size_bytes + usage.parts_bytes,
            has_pages=bool(catalog.names_from(folder, "", 1)[0]),
            has_s3_versions=bool(self._tenants.policy_of(name).versioning and listed),
        )  # fmt: skip
        settings = (setting for _, setting in sorted(config.by_folder.get(name, {}).items()))
        check_bucket_unused(name, settings, chain(*self._tenants.withheld.values()))


def _limited_locks(batch: Batch) -> Iterator[tuple[str, ObjectLock]]:
    """Yield the requested locks to which their buckets' limits apply, each with the name of its page."""
    if not batch.is_from_admin:
        yield from ((page.name, page.lock) for page in batch.pages.values() if page.lock)
        yield from ((step.name, step.lock) for step in batch.steps if step.action is Action.RETAIN)


def _is_removal(batch: Batch) -> bool:
    return any(it.get("action") == BUCKET_REMOVAL_ACTION for _, it in _extras_below(AUDIT_PREFIX, batch))


def _keys_in(batch: Batch) -> list[AccessKey]:
    return [key for page, extra in _extras_below(KEYS, batch) if (key := key_in(page, extra))]


def _extras_below(prefix: str, batch: Batch) -> list[tuple[str, dict[str, str]]]:
    pages = batch.system_pages
    return [(it.name, unpack_extra(it.packed_extra)) for it in pages if it.name.startswith(prefix)]


def _folders_of(bucket: str) -> tuple[str, str]:
    return f"/{bucket}/", f"{MULTIPART_PARTS}{bucket}/"
