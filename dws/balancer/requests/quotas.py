"""Enforces the size limits of buckets on writes, and keeps the history of one bucket from filling the disks.

A batch claims its growth when it is opened, so that concurrent uploads cannot all count on the same free
space. The check is repeated with the real sizes when the batch commits, against the visible pages and the
commits that are not visible yet. A write that does not make its bucket larger is always accepted. Kept
versions count too, so replacing a page frees nothing in a bucket that keeps them. The object of a multipart
upload takes the place of its parts, so they count once while both exist.

Uploads to a bucket whose history fills the disks are refused while other buckets still have room. History is
never dropped to make space, because a stolen key could then flush it by uploading. Writes that add no data
are always accepted: removals, purges, undo and rollbacks.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members
from dws.balancer.requests.batch import VISIBLE, Batch
from dws.catalog.catalog import Catalog
from dws.catalog.layout import FOLDERS
from dws.catalog.tables import end_of
from dws.catalog.tenants import charged_folder
from dws.errors import ErrorReason, Full
from dws.protocol.capacity import Capacity
from dws.protocol.limits import REFUSAL_MEMORY_S, REFUSED_MAX
from dws.protocol.messages import Error, SpaceUse
from dws.protocol.names import is_in_releases
from dws.protocol.temporary_pages import upload_of
from dws.tenancy.config import quota_of
from dws.tenancy.history import history_remedy
from dws.tenancy.space import (
    SpacePart,
    breakdown_text,
    full_disks_advice,
    largest_part,
    quota_advice,
    sizes_of,
)

#: Beyond this many completed multipart uploads whose parts remain, the oldest ones count twice.
_COMPLETIONS_MAX: Final = 100

#: How long a measurement of the spare space is used, so that most uploads need no look at the servers.
_MEASURE_S: Final = 0.1


class Quotas:
    def __init__(self, catalog: Catalog, decisions: CommitQueue) -> None:
        self._catalog = catalog
        self._tenants = catalog.tenants
        self._decisions = decisions
        self._uploading: Counter[str] = Counter()
        """The growth that open batches have claimed, in bytes by top-level folder."""
        self._committing: Counter[str] = Counter()
        """The growth of the batches that are being written to the catalog."""
        self._completions: dict[int, Batch] = {}
        """The batches that complete a multipart upload, by version, from their claim until the parts go."""

    def check_upload(self, batch: Batch) -> Error | None:
        """Return an error if a new batch does not fit. Otherwise note its growth, for `claim`."""
        # A stream of unknown size needs at least one byte.
        batch.growth = self._growth((page.name, abs(page.size)) for page in batch.pages.values())
        return self._refusal(batch, batch.growth, counts_claims=True)

    def claim(self, batch: Batch) -> None:
        self._uploading += batch.growth
        self._note_completion(batch)

    def room_bytes(self, batch: Batch) -> int:
        """Return the size at which the client should give up a stream of unknown size, or -1 for no limit."""
        stream, folder = _stream_of(batch)
        if not folder or not (quota_bytes := quota_of(self._tenants.buckets, folder)):
            return -1
        return max(0, quota_bytes - self._used_bytes(folder, batch, False)) + self._freed_bytes(stream)

    def stream_advice(self, batch: Batch) -> str:
        """Return how to make room for a stream that exceeds `room_bytes`."""
        return quota_advice(self._tenants.space_of(_stream_of(batch)[1]))

    def commit(self, batch: Batch) -> Error | None:
        """Return an error if a fully uploaded batch does not fit. Otherwise count it as being committed."""
        growth = self._growth((record.name, record.size) for record in batch.records.values())
        if refusal := self._refusal(batch, growth, counts_claims=False):
            return refusal
        self.release(batch)
        batch.growth, batch.is_committing = growth, True
        self._committing += growth
        self._note_completion(batch)
        return None

    def release(self, batch: Batch) -> None:
        """Stop counting a batch that has failed or is idle, or whose pages the catalog now counts."""
        if batch.is_committing:
            self._committing -= batch.growth
        else:
            self._uploading -= batch.growth
            self._completions.pop(batch.version, None)

    def _note_completion(self, batch: Batch) -> None:
        if batch.completes_upload and batch.origins and batch.pages and self._tenants.buckets_with_quota:
            self._completions[batch.version] = batch
            if len(self._completions) > _COMPLETIONS_MAX:
                del self._completions[next(iter(self._completions))]

    def _growth(self, pages: Iterable[tuple[str, int]]) -> Counter[str]:
        """Return by how much these pages would enlarge each top-level folder that has a quota."""
        growth: Counter[str] = Counter()
        if not self._tenants.buckets_with_quota:
            return growth
        for name, size_bytes in pages:
            if (folder := charged_folder(name)) is not None and quota_of(self._tenants.buckets, folder):
                # A pending change of the page may already have been credited with its old size.
                is_changing = self._decisions.unwritten(name) is not None
                growth[folder] += size_bytes - (0 if is_changing else self._freed_bytes(name))
        return +growth

    def _freed_bytes(self, name: str) -> int:
        """Return the space that replacing a page frees."""
        is_kept = self._tenants.policy_of_page(name).keeps_versions
        return 0 if is_kept else self._catalog.size_of(name)

    def _used_bytes(self, folder: str, batch: Batch, counts_claims: bool) -> int:
        """Return a folder's size, without the parts that objects replace."""
        usage = self._tenants.usage_of(folder)
        # The parts of an upload are deducted once, even if several batches complete it.
        if batch.completes_upload and not self._repeats_completion(batch):
            return usage.charged_bytes - usage.parts_bytes
        replaced: dict[str, int] = {}
        for other in list(self._completions.values()):
            if charged_folder(other.origins[0][0]) == folder and (counts_claims or other.is_committing):
                replaced.setdefault(_upload_of(other), self._replaced_bytes(other, folder))
        return usage.charged_bytes - min(usage.parts_bytes, sum(replaced.values()))

    def _repeats_completion(self, batch: Batch) -> bool:
        """Return True if an earlier batch completes the same multipart upload."""
        earlier = (it for it in self._completions.values() if it.version < batch.version)
        return _upload_of(batch) in map(_upload_of, earlier)

    def _replaced_bytes(self, completion: Batch, folder: str) -> int:
        """Return the bytes that count twice because a batch completes a multipart upload."""
        # Parts are removed in order, so all of them remain while the first one does.
        has_parts = self._catalog.key_of(*completion.origins[0]) is not None
        if completion.state != VISIBLE:
            return completion.growth[folder] if has_parts else 0
        if has_parts and self._catalog.key_of(next(iter(completion.pages)), completion.version):
            return completion.size_bytes
        del self._completions[completion.version]
        return 0

    def _refusal(self, batch: Batch, growth: Counter[str], *, counts_claims: bool) -> Error | None:
        for folder, more_bytes in growth.items():
            quota_bytes = quota_of(self._tenants.buckets, folder)
            used_bytes = self._used_bytes(folder, batch, counts_claims)
            pending_bytes = self._committing[folder] + (self._uploading[folder] if counts_claims else 0)
            if used_bytes + pending_bytes + more_bytes > quota_bytes:
                in_progress = f", uploads in progress claim {pending_bytes:,}" if pending_bytes else ""
                advice = quota_advice(self._tenants.space_of(folder))
                if is_temporary := used_bytes + more_bytes <= quota_bytes:
                    advice = (
                        "Retry when those uploads have ended (an interrupted one ends within a minute),"
                        " or raise the quota with `dws bucket set`"
                    )
                return Error(
                    Full.code,
                    f"quota exceeded: the bucket {folder!r} may hold {quota_bytes:,} bytes. It holds"
                    f" {used_bytes:,}{in_progress}, and this write adds {more_bytes:,}. {advice}",
                    reason=ErrorReason.QUOTA,
                    is_temporary=is_temporary,
                )
        return None

    def check(self, batches: Iterable[Batch]) -> None:
        """Assert that the claims are exactly those of the open `batches`."""
        claims = sum((batch.growth for batch in batches), Counter[str]())
        assert claims == self._uploading + self._committing


def _stream_of(batch: Batch) -> tuple[str, str]:
    """Return a batch's page of unknown size and the folder that it is charged to. Either may be ""."""
    stream = next((page.name for page in batch.pages.values() if page.size < 0), "")
    return stream, stream and (charged_folder(stream) or "")


def _upload_of(completion: Batch) -> str:
    return upload_of(completion.origins[0][0]) if completion.origins else ""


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


#: The top-level folders that one report examines.
_FOLDERS_PER_REPORT: Final = 200


def _counted_space(catalog: Catalog) -> SpaceUse:
    totals = catalog.totals
    return SpaceUse(
        totals.file_bytes, totals.kept_bytes, totals.release_bytes, totals.parts_bytes,
        keeps_versions=bool(catalog.tenants.tracked),
    )  # fmt: skip


def measured_space(catalog: Catalog, loads: LoadTracker, copies: int) -> SpaceUse:
    """Return the cluster's space, with what the disks store beyond the catalog, but without a folder."""
    beats = [it.beat for it in loads.servers.values() if it.beat]
    use = replace(_counted_space(catalog), metadata_bytes=sum(it.metadata_bytes for it in beats))
    if not any(it.strays for it in catalog.inventories.values()):
        return use
    stored_bytes = sum(it.bytes_stored for it in beats)
    wanted_bytes = sum(group.size_bytes * len(key.holders) for key, group in catalog.groups.items())
    return replace(use, obsolete_bytes=max(0, stored_bytes - wanted_bytes) // copies)


def full_advice(catalog: Catalog, names: Iterable[str], cluster: SpaceUse | None = None) -> str:
    """Return how to make room for pages that find the disks full."""
    folder = next(filter(None, map(charged_folder, names)), None)
    own = catalog.tenants.space_of(folder) if folder else SpaceUse()
    return full_disks_advice(own, cluster or _counted_space(catalog))


class SpaceReporter:
    """Reports the cluster's space, with the top-level folder that has the most of the largest part.

    If there are many folders, each report examines some more, and names the best one that is known so far.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._folder = ""
        self._next_key = FOLDERS

    def report(self, loads: LoadTracker, copies: int) -> SpaceUse:
        use, tenants = measured_space(self._catalog, loads, copies), self._catalog.tenants
        if (part := largest_part(use)) is None:
            return use
        sizes = {it: self._size_bytes(it, part) for it in (self._folder, *self._next_folders())}
        self._folder = max(sizes, key=sizes.__getitem__)
        if not sizes[self._folder]:
            return use
        return replace(
            use, folder=self._folder, keeps_versions=tenants.policy_of(self._folder).keeps_versions
        )

    def _next_folders(self) -> list[str]:
        self._catalog.tenants.folders.flush()
        rows = self._catalog.tables.read(self._next_key, end_of(FOLDERS), _FOLDERS_PER_REPORT)
        self._next_key = rows[-1][0] + b"\0" if len(rows) == _FOLDERS_PER_REPORT else FOLDERS
        return [key.removeprefix(FOLDERS).decode() for key, _ in rows]

    def _size_bytes(self, folder: str, part: SpacePart) -> int:
        tenants = self._catalog.tenants
        if part is SpacePart.HISTORY:
            return tenants.usage_of(folder).kept_bytes  # with what a removed bucket has left
        return sizes_of(tenants.space_of(folder))[part]
