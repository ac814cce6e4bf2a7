"""Refuses uploads to a bucket whose history fills the disks, while other buckets still have room.

History is never dropped to make space, because a stolen key could then flush it by uploading. Writes that add
no data are always accepted: removals, purges, undo and rollbacks.
"""

from collections.abc import Iterator
from typing import Final

from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members
from dws.balancer.requests.batch import Batch
from dws.catalog.catalog import Catalog
from dws.catalog.tenants import charged_folder
from dws.errors import Full
from dws.protocol.capacity import Capacity
from dws.protocol.limits import REFUSAL_MEMORY_S, REFUSED_MAX
from dws.protocol.messages import Error
from dws.protocol.names import is_in_releases
from dws.tenancy.history import history_remedy
from dws.tenancy.space import breakdown_text

#: How long a measurement of the spare space is used, so that most uploads need no look at the servers.
_MEASURE_S: Final = 0.1


class HistoryLimit:
    def __init__(self, catalog: Catalog, members: Members, loads: LoadTracker, now: float) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._spare_bytes = 0  # the free space outside the headroom, less the uploads since it was measured
        self._measure_at = now
        self._refused: dict[str, tuple[int, float]] = {}  # folder → size and time of its last refused upload

    def check_upload(self, batch: Batch, now: float) -> Error | None:
        """Return an error if a new batch would use space that its bucket must leave to others."""
        if not self._catalog.totals.kept_bytes or self._take_spare(size_bytes := batch.size_bytes, now):
            return None
        capacity = self._capacity()
        if size_bytes > capacity.largest_upload_bytes:
            return None  # no bucket could store it, which the placement reports
        for folder in _growing_folders(batch):
            floor_bytes = self._floor_bytes(capacity, folder)
            if all(map(is_in_releases, batch.pages)):
                floor_bytes //= 2  # a site can still be deployed beside the application that fills its bucket
            if capacity.free_bytes - size_bytes < floor_bytes:
                return self._refuse(folder, size_bytes, capacity, now)
        return None

    def check_commit(self, batch: Batch, now: float) -> Error | None:
        """Return an error if an uploaded batch went far beyond the limit, as a stream of unknown size or
        many slow uploads at once can. A small excess is accepted, so that finished work is rarely lost."""
        if not self._catalog.totals.kept_bytes or self._take_spare(0, now):
            return None
        # The batch is on the disks now, so its reservation could count it twice.
        capacity = self._capacity(with_pending=False)
        for folder in _growing_folders(batch):
            if capacity.free_bytes < self._floor_bytes(capacity, folder) // 2:
                return self._refuse(folder, sum(it.size for it in batch.records.values()), capacity, now)
        return None

    def refused_folders(self, now: float) -> list[str]:
        """Return the folders with a recently refused upload that their history would still not allow."""
        capacity = self._capacity()
        return [
            folder
            for folder, (size_bytes, at) in self._refused.items()
            if now < at + REFUSAL_MEMORY_S
            and max(0, capacity.free_bytes - size_bytes) < self._floor_bytes(capacity, folder)
        ]

    def _take_spare(self, size_bytes: int, now: float) -> bool:
        """Count an upload, and return True if it stays clear of the headroom."""
        if now >= self._measure_at:
            capacity = self._capacity()
            self._spare_bytes = capacity.free_bytes - capacity.headroom_bytes
            self._measure_at = now + _MEASURE_S
        self._spare_bytes -= size_bytes
        return self._spare_bytes >= 0

    def _capacity(self, with_pending: bool = True) -> Capacity:
        staying = (it.number for it in self._members.by_id.values() if it.live and not it.draining)
        return Capacity([self._loads.space(it, with_pending) for it in staying], self._members.copies)

    def _floor_bytes(self, capacity: Capacity, folder: str) -> int:
        return capacity.left_to_others_bytes(self._catalog.tenants.own_kept_bytes(folder))

    def _refuse(self, folder: str, size_bytes: int, capacity: Capacity, now: float) -> Error:
        self._refused.pop(folder, None)
        self._refused[folder] = size_bytes, now
        if len(self._refused) > REFUSED_MAX:
            del self._refused[next(iter(self._refused))]
        return Error(
            Full.code,
            f"not enough disk space for the bucket {folder!r}: its history takes"
            f" {self._catalog.tenants.own_kept_bytes(folder):,} bytes, so it must leave the last"
            f" {self._floor_bytes(capacity, folder):,} free bytes to other buckets. It has"
            f" {breakdown_text(self._catalog.tenants.space_of(folder))}. {history_remedy(folder)}",
        )


def _growing_folders(batch: Batch) -> Iterator[str]:
    """Yield the top-level folders that a batch adds data to. A multipart upload only replaces its parts."""
    if not batch.completes_upload:
        folders = (charged_folder(page.name) for page in batch.pages.values() if page.size)
        yield from filter(None, dict.fromkeys(folders))
