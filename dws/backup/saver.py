"""Copies the listed versions of a cluster into an archive.

If a version is gone, the page's current version takes its place, and the backup is no longer one moment. Even
then, a deployed site is complete: the page that lists its releases ("state") is saved with all files and file
lists ("blobs") of those releases, also those that the listing missed.

Each download asks for exactly the listed version, so content is never paired with other metadata. The
functions that read from the cluster raise NotFound if that version is gone.
"""

import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from io import BytesIO
from itertools import chain, groupby
from operator import attrgetter
from typing import BinaryIO

import msgspec
from blake3 import blake3

from dws.backup.base.buffers import own_buffers
from dws.backup.base.interface import BackupReader, BackupWriter, Reporter
from dws.backup.base.manifest import (
    BackupEntry,
    BackupFooter,
    BackupHeader,
    BackupLock,
    SharedSettings,
    is_tied_to_cluster,
)
from dws.backup.listing import Listing
from dws.backup.verify import SiteBlobs
from dws.client.download import Page, ReadPages
from dws.client.results import OnProgress
from dws.deploy.blobs import IncompleteSite, incomplete_site
from dws.errors import DwsError, ErrorReason, IntegrityError, NotAllowed, NotFound, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import DEAD, ClusterStatus, ObjectLock, Record, SnapshotEntry
from dws.protocol.names import (
    CONFIG_PREFIX,
    ROSTER_PAGE,
    TENANCY_PREFIXES,
    format_version,
    is_in_releases,
)
from dws.protocol.releases import blob_name, read_state
from dws.runtime.spill import SpilledList
from dws.sdk.batching import grouped_by_size
from dws.sdk.client import Client
from dws.sdk.transfers import ChunkReader
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.passwords import password_infos, protected_prefixes

#: How often a site's state is read again because a deploy removed blobs that the previous state needs.
_STATE_RETRIES_MAX = 10
#: How many of a site's release and file lists stay in memory, where a deploy cannot remove them.
_CACHED_PAGES = 32
#: How often a download starts again because the page was replaced meanwhile.
_RESTARTS_MAX = 20
_POLL_S = 0.5


class Saver:
    """Saves one listing. Afterwards, `incomplete` has the sites that lack files."""

    def __init__(self, client: Client, listing: Listing, archive: BackupWriter, reporter: Reporter) -> None:
        self._client = client
        self._listing = listing
        self._archive = archive
        self._reporter = reporter
        self._holds_target = archive.is_stored_in(client)
        self._lacking = 0
        """The number of entries without content."""
        self._is_as_listed = True
        self._absent: set[int] = set()
        """The dead web servers that the backup does not wait for."""
        self._config: list[Record] = []
        self._shared: SharedSettings | None = None
        self._site_records = SpilledList(list[Record])
        """The saved versions in the releases of the site that is being read."""
        self.incomplete: list[IncompleteSite] = []

    def run(self, before: ClusterStatus) -> tuple[BackupHeader, BackupFooter]:
        """Write the content and the draft of a manifest, and return the draft's header and footer."""
        if self._holds_target:
            self._reporter.warn(f"{self._archive.location} is in this cluster, and would be lost with it")
        self._absent = _dead_servers(before)
        self._reporter.begin("backup", before.pages, before.bytes_visible)
        head, end = self._archive.write_manifest(before.cluster.hex(), self._entries())
        protected = protected_prefixes(password_infos(ClusterConfig(self._config)))
        end.unreadable, end.private = self._lacking, (*self._client.private_prefixes(), *protected)
        end.shared = self._shared
        end.omitted_versions = max(0, before.kept_versions - end.locked_versions)
        end.omitted_bytes = max(0, before.kept_bytes - end.locked_bytes)
        end.one_moment = self._is_as_listed and self._listing.is_one_moment(self._client.status())
        return head, end

    def _entries(self) -> Iterator[BackupEntry]:
        """Save every version's content to the archive, and yield its manifest entry."""
        blobs, listed = SiteBlobs(), self._listing.content()
        if self._holds_target:
            # The backups' own objects would double the size of each backup.
            listed = (it for it in listed if not self._archive.is_own_page(it.record.name))
        for batch in grouped(listed, BATCH_MAX_PAGES):
            self._listing.release_before(batch[0].record.name)
            for version in self._save(batch):
                entry = self._entry(version)
                if entry.is_current and is_in_releases(entry.name):
                    self._site_records.append(version.record)
                    if blobs.add(entry):
                        yield from self._rest_of_site(blobs, entry)
                        self._site_records = SpilledList(list[Record])
                        continue
                yield entry
        # The configuration comes last, so that a live listing has the settings of a bucket created meanwhile.
        records = self._restorable(chain.from_iterable(map(self._listing.internal, TENANCY_PREFIXES)))
        for version in self._save(map(SnapshotEntry, records)):
            if version.record.name.startswith(CONFIG_PREFIX):
                self._config.append(version.record)
            yield self._entry(version)

    def _restorable(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the records that a restore may store, and pass the roster to the archive separately."""
        for record in records:
            if record.name == ROSTER_PAGE:
                self._save_roster(record)
            if not is_tied_to_cluster(record.name):
                yield record

    def _save_roster(self, record: Record) -> None:
        try:
            page = _read_version(self._client, record)
            self._shared = msgspec.json.decode(page.partition(b"\n")[2], type=SharedSettings)
        except NotAllowed:
            return  # A login cannot read it. A recovery from this backup asks for the settings.
        except (DwsError, msgspec.DecodeError) as error:
            self._reporter.warn(f"the backup lacks the hosts' shared settings: {error}")
        else:
            self._archive.attach_roster(page)

    def _rest_of_site(self, blobs: SiteBlobs, state: BackupEntry) -> Iterator[BackupEntry]:
        """Complete the backup of a deployed site: save the files of its releases that are not saved yet.

        Yield their backup index entries, and finally `state`, the entry of the page that lists the releases.
        """
        problem = yield from self._missed_blobs(blobs, state)
        for _ in range(_STATE_RETRIES_MAX):
            if problem is None:
                break
            # A deploy may have removed the missing files from the cluster, so try the current release list.
            now = self._current(state.name)
            if now and now.record.digest.hex() == state.digest:
                break
            self._is_as_listed = False
            if not (saved := now and self._download(now)):
                return  # the site was removed
            state = self._entry(saved)
            problem = yield from self._missed_blobs(blobs, state)
        if problem:
            self.incomplete.append(problem)
        yield state

    def _missed_blobs(
        self, blobs: SiteBlobs, state: BackupEntry
    ) -> Generator[BackupEntry, None, IncompleteSite | None]:
        """Download the files that a site's releases need and the backup still lacks, and yield their index
        entries. Return what the backup then lacks of those releases, or None."""
        read = lru_cache(_CACHED_PAGES)(self._read)
        # Each pass goes one level down: manifests, their parts, the files.
        while True:
            try:
                releases = read_state(read(state.name, state.digest))
                missing = blobs.missing(self._archive, releases, read)
            except (IntegrityError, Refused) as error:
                return IncompleteSite(blobs.site, str(error))
            if not missing:
                return None
            needed, count = sorted(set().union(*missing.values()) - blobs.digests), len(blobs.digests)
            pages = zip(needed, self._client.stat(blob_name(blobs.site, it) for it in needed), strict=True)
            records = (page.record for digest, page in pages if page and page.record.digest == digest)
            for entry in map(self._entry, self._save(map(self._with_revision, records))):
                self._is_as_listed = False
                blobs.add(entry)
                yield entry
            if len(blobs.digests) == count:
                return incomplete_site(blobs.site, releases, missing)

    def _read(self, name: str, digest: str) -> bytes:
        """Return a saved page's content. It comes from the cluster if the archive cannot decrypt it."""
        if isinstance(self._archive, BackupReader):
            return self._archive.read(digest)
        try:
            with suppress(NotFound):
                if blake3(data := self._client.get(name)).hexdigest() == digest:
                    return data
            # A deploy has replaced or removed the page.
            for record in self._site_records:
                if record.digest.hex() == digest:
                    return _read_version(self._client, record)
        except (NotFound, Unavailable) as error:
            raise IntegrityError(f"cannot read {name}: {error}") from None
        raise IntegrityError(f"{name} kept changing during the backup")

    def _save(self, listed: Iterable[SnapshotEntry]) -> Iterator[SnapshotEntry]:
        """Save these versions to the archive. Yield each one, or the version that has taken its place."""
        for batch in grouped(listed, BATCH_MAX_PAGES):
            lacking = self._download_small(it.record for it in batch)
            if not lacking:
                sizes = [it.record.size for it in batch if it.is_current]
                self._reporter.advance(len(sizes), sum(sizes))
                yield from batch
                continue
            for version in batch:
                record = version.record
                # Content that is still missing belongs to a large page, or to a group that has failed.
                is_saved = record.digest not in lacking or self._archive.has(record.digest.hex())
                saved = version if is_saved else self._download(version)
                self._reporter.advance(version.is_current, record.size * version.is_current)
                if saved is not None:
                    yield saved

    def _download_small(self, records: Iterable[Record]) -> set[bytes]:
        """Download, in groups, the small ones among these versions whose content the archive lacks.

        Return the digests that the archive still lacks.
        """
        lacking = {record.digest: record for record in records if not self._archive.has(record.digest.hex())}
        added: set[bytes] = set()
        for group in _small_groups(lacking.values()):
            with suppress(NotFound, Unavailable, IntegrityError):  # `_download` finds and reports the page
                for data in _read_group(self._client, group):
                    added.add(bytes.fromhex(self._archive.add(data)))
        return lacking.keys() - added

    def _download(self, version: SnapshotEntry, restarts: int = 0) -> SnapshotEntry | None:
        """Save a version and return it. If it is gone, return its saved replacement or None.

        An unreadable version is reported, and keeps its entry, so that a restore knows what is missing.
        """
        record = version.record
        if not record.size:
            self._archive.add(b"")  # so the configuration is saved even if it has no live copy
            return version
        try:
            self._receive(record)
        except (NotFound, Unavailable, IntegrityError) as error:
            now = self._current(record.name) if version.is_current else None
            is_replaced = version.is_current and (now is None or now.record.version != record.version)
            if (is_replaced or isinstance(error, NotFound)) and restarts < _RESTARTS_MAX:
                self._is_as_listed = False
                return now and self._download(now, restarts + 1)
            self._lacking += 1
            self._reporter.warn(f"cannot read {record.name} ({format_version(record.version)}): {error}")
        return version

    def _receive(self, record: Record) -> None:
        """Save a version's content. If its web servers have stopped, give them time to restart."""
        download = partial(_download_version, self._client, record, self._reporter)
        try:
            self._archive.receive(download)
        except Unavailable as error:
            if error.reason is not ErrorReason.NO_LIVE_COPY:
                raise
            until = time.monotonic() + self._client.timeout_s
            while (dead := _dead_servers(self._client.status())) - self._absent and time.monotonic() < until:
                self._reporter.advance(0)
                time.sleep(_POLL_S)
            self._absent = dead
            self._archive.receive(download)

    def _current(self, name: str) -> SnapshotEntry | None:
        [page] = self._client.stat([name])
        return self._with_revision(page.record) if page else None

    def _with_revision(self, record: Record) -> SnapshotEntry:
        """Return the entry for a current version that the listing does not have."""
        is_versioned = folder_of(record.name) in self._listing.versioned
        if is_versioned and (page := self._client.find_version(record.name, record.version)):
            return SnapshotEntry(record, page.revision.lock, is_null=page.revision.is_null)
        return SnapshotEntry(record, is_null=not is_versioned)

    def _entry(self, version: SnapshotEntry) -> BackupEntry:
        record, listing = version.record, self._listing
        lock = (
            _backup_lock(version.lock) if version.lock and folder_of(record.name) in listing.locked else None
        )
        is_null = version.is_null and listing.versioned and folder_of(record.name) in listing.versioned
        extra, former_id = (record.extra, record.former_id) if record.packed_extra else ({}, "")
        return BackupEntry(
            record.name, format_version(record.version), record.size, record.digest.hex(),
            record.content_type, record.modified, record.copies, record.expires, extra, lock,
            version.is_current, former_id or ("null" if is_null else ""),
        )  # fmt: skip


def _dead_servers(status: ClusterStatus) -> set[int]:
    return {server.number for server in status.servers if server.state == DEAD}


def _backup_lock(lock: ObjectLock) -> BackupLock | None:
    if not (lock.mode or lock.legal_hold):
        return None
    return BackupLock(lock.mode, lock.retain_until, lock.legal_hold)


def _download_version(client: Client, record: Record, on_progress: OnProgress, target: BinaryIO) -> Page:
    reader = ChunkReader(
        client.internal.runner, client.timeout_s, record.name, None, on_progress, record=record
    )
    return complete(reader.write_to(target))


def _read_version(client: Client, record: Record) -> bytes:
    _download_version(client, record, None, content := BytesIO())
    return content.getvalue()


def _read_group(client: Client, group: list[Record]) -> Iterable[bytes]:
    """Return the contents of one of the `_small_groups`, in any order."""
    deadline = time.monotonic() + client.timeout_s
    reading = ReadPages(client.internal.runner.directory, deadline, [it.name for it in group], group)
    contents: dict[str, bytes] = complete(client.internal.runner.result(reading))[0]
    return contents.values()


def _small_groups(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Yield groups of several small versions that have distinct names and fit in the memory budget."""
    limit_bytes = own_buffers().group_bytes
    for layer in _with_distinct_names(records):
        yield from (group for group in grouped_by_size(layer, limit_bytes) if len(group) > 1)


def _with_distinct_names(records: Iterable[Record]) -> Iterable[list[Record]]:
    """Return a list with the first version of each page, a list with the second ones, and so on."""
    name_of = attrgetter("name")
    layers: dict[int, list[Record]] = {}
    for _, versions in groupby(sorted(records, key=name_of), name_of):
        for number, record in enumerate(versions):
            layers.setdefault(number, []).append(record)
    return layers.values()
