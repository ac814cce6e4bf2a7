"""Creation of a backup, which copies every page of a running cluster into a directory.

A backup lists the pages, and then saves each one whole, in the version that it has when it is downloaded.
The backup is a point-in-time snapshot only if no page changed during the listing. To get such a snapshot,
the listing is tried up to `_ROUNDS_MAX` times, unless the cluster is so large that this takes too long.

A site published with `dws deploy` does not need a snapshot: the page that lists its releases ("state") is
saved with all files and file lists ("blobs") of those releases, even those that the listing missed.

In a bucket with Object Lock, a backup lists versions instead of pages, and saves the listed versions.
"""

import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from math import inf

from msgspec import Struct, structs

from dws.backup.archive import CONTENT_KINDS, BackupEntry, BackupFooter, BackupLock, WritableArchive
from dws.backup.baseline import baseline_for, describe_loss
from dws.backup.locked_versions import locked_buckets, versions_to_save
from dws.backup.missing_blobs import IncompleteSite, SiteBlobs, check_backup
from dws.backup.reporter import Reporter
from dws.errors import DwsError, IntegrityError, NotFound, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ObjectLock, Record
from dws.protocol.names import ROSTER_PAGE, TENANCY_PREFIXES, format_version, parse_version
from dws.protocol.namespace import kind_of
from dws.protocol.releases import blob_name, read_state
from dws.sdk.batching import get_batch, grouped_by_size
from dws.sdk.client import Client
from dws.tenancy.history import folder_of

_ROUNDS_MAX = 5
#: No further round starts once the rounds after the first have taken this long.
_REPEATS_MAX_S = 60.0
#: How often a site's state is read again because a deploy removed blobs that the previous state needs.
_STATE_RETRIES_MAX = 10


class BackupResult(Struct, frozen=True):
    """A new backup, and what was found while it was created.

    Attributes:
        damaged: The digests of the archive's files that failed verification.
        loss: A warning if the backup lacks most pages of the last good one, or else "".
        deleted: The number of older backups that were deleted.
        is_accepted: True if the backup may take the place of older ones.
    """

    name: str
    end: BackupFooter
    damaged: list[str]
    incomplete: list[IncompleteSite]
    loss: str
    deleted: int
    is_accepted: bool


def back_up(
    client: Client, archive: WritableArchive, reporter: Reporter, *, keep: int | None, force_prune: bool,
    verify: bool,
) -> BackupResult:  # fmt: skip
    """Create a backup. If it is good, or with `force_prune`, delete all but the newest `keep` backups."""
    damaged = _quarantine_damaged(archive, reporter) if verify else []
    name, end = _Saver(client, archive, reporter).run()
    reporter.begin("check the backup", unit="line")
    archive.on_read = reporter.advance
    incomplete = list(check_backup(archive, name, lambda state: True))
    loss = _loss_since_baseline(archive, name)
    is_accepted = force_prune or not (incomplete or loss)
    if is_accepted:
        archive.set_baseline(name)
    reporter.begin("delete old backups", unit="line")
    deleted = archive.keep(keep) if keep and is_accepted else 0
    return BackupResult(name, end, damaged, incomplete, loss, deleted, is_accepted)


def _loss_since_baseline(archive: WritableArchive, name: str) -> str:
    """Compare the new backup `name` with the last good one. Return a warning if over half of that backup's
    pages are gone or the comparison fails, and "" otherwise."""
    try:
        baseline = baseline_for(archive, name)
        if baseline is None:
            return ""
        archive.set_baseline(baseline)  # or the next run might choose the new backup
        return describe_loss(archive, baseline, name)
    except DwsError as error:
        return f"backup {name} cannot be compared with the earlier backups: {error}"


def _quarantine_damaged(archive: WritableArchive, reporter: Reporter) -> list[str]:
    """Verify every file in the archive, quarantine the damaged ones, and return their digests."""
    damaged = []
    reporter.begin("count the files", unit="file")
    reporter.begin("verify", sum(1 for _ in archive.digests()), unit="file")
    for digest in archive.digests():
        try:
            reporter.advance(1, archive.check(digest).stat().st_size)
        except IntegrityError as error:
            damaged.append(digest)
            reporter.warn(f"{error}; moved to {archive.set_aside(digest)}")
    return damaged


class _Saver:
    """Copies the pages of a cluster into an archive."""

    def __init__(self, client: Client, archive: WritableArchive, reporter: Reporter) -> None:
        self._client = client
        self._archive = archive
        self._reporter = reporter
        self._unreadable: set[tuple[str, int]] = set()
        """The versions whose download has failed, which later rounds do not try again."""
        self._lacking = 0
        """The number of entries without content in the current round."""

    def run(self) -> tuple[str, BackupFooter]:
        """Write a backup, and return its name and footer."""
        rounds, repeat_until = 0, inf
        while True:
            rounds += 1
            before, label = self._client.status(), "backup" if rounds == 1 else f"backup, round {rounds}"
            if before.closed:
                raise Refused(f"cannot back up: {before.closed}")
            self._reporter.begin(label, before.pages, before.bytes_visible)
            entries = self._entries(locked_buckets(self._client) if before.dws_version else set())
            manifest, end = self._archive.write_manifest(before.cluster.hex(), self._counted(entries))
            end.unreadable = self._lacking
            after = self._client.status()
            end.omitted_versions = max(0, after.kept_versions - end.locked_versions)
            end.omitted_bytes = max(0, after.kept_bytes - end.locked_bytes)
            end.one_moment = (before.epoch, before.decision) == (after.epoch, after.decision)
            if end.one_moment or rounds == _ROUNDS_MAX or time.monotonic() > repeat_until:
                return self._archive.finish(manifest, end), end
            manifest.unlink()
            repeat_until = min(repeat_until, time.monotonic() + _REPEATS_MAX_S)

    def _counted(self, entries: Iterator[BackupEntry]) -> Iterator[BackupEntry]:
        self._lacking = 0
        for entry in entries:
            self._lacking += bool(self._unreadable) and not self._archive.has(entry.digest)
            yield entry

    def _entries(self, locked: set[str]) -> Iterator[BackupEntry]:
        """Save every page's content to the backup directory, and yield the page's index entry.

        `locked` has the names of the buckets with Object Lock.
        """
        records = self._client.list("/", kinds=CONTENT_KINDS)
        if locked:
            records = (it for it in records if folder_of(it.name) not in locked)
        versions = chain.from_iterable(self._save_locked_bucket(it) for it in sorted(locked))
        blobs = SiteBlobs()
        for entry in chain(self._save_pages(records), versions):
            if entry.is_current and blobs.add(entry):
                for each in self._rest_of_site(blobs, entry):
                    yield self._with_lock(each) if folder_of(each.name) in locked else each
            else:
                yield entry
        # The configuration comes last, so that a bucket created meanwhile has its settings in the backup.
        for prefix in TENANCY_PREFIXES:
            # The roster describes this cluster's hosts, and would be wrong wherever the backup is restored.
            yield from self._save_pages(it for it in self._client.list(prefix) if it.name != ROSTER_PAGE)

    def _rest_of_site(self, blobs: SiteBlobs, state: BackupEntry) -> Iterator[BackupEntry]:
        """Complete the backup of a deployed site: save the files of its releases that are not saved yet.

        Yield their backup index entries, and finally `state`, the entry of the page that lists the releases.
        """
        for _ in range(_STATE_RETRIES_MAX):
            if (yield from self._missed_blobs(blobs, state)):
                break
            # A deploy may have removed the missing files from the cluster, so try the current release list.
            [page] = self._client.stat([state.name])
            record = self._download(page.record) if page else None
            if record is None:
                return  # the site was removed
            if record.digest.hex() == state.digest:
                break
            state = _entry(record)
        yield state

    def _missed_blobs(self, blobs: SiteBlobs, state: BackupEntry) -> Generator[BackupEntry, None, bool]:
        """Download the files that a site's releases need and the backup still lacks, and yield their index
        entries. Return True if the backup then has every file of those releases."""
        # Each pass goes one level down: manifests, their parts, the files.
        while True:
            try:
                releases = read_state(self._archive.read(state.digest))
                missing = set().union(*blobs.missing(self._archive, releases).values())
            except (IntegrityError, Refused):
                return False  # check_backup reports the error
            if not missing:
                return True
            needed, count = sorted(missing - blobs.digests), len(blobs.digests)
            pages = zip(needed, self._client.stat(blob_name(blobs.site, it) for it in needed), strict=True)
            records = (page.record for digest, page in pages if page and page.record.digest == digest)
            for entry in self._save_pages(records):
                blobs.add(entry)
                yield entry
            if len(blobs.digests) == count:
                return False

    def _save_pages(self, listed: Iterable[Record]) -> Iterator[BackupEntry]:
        """Save these pages to the archive, and yield an index entry for each page that still exists."""
        for batch in grouped(listed, BATCH_MAX_PAGES):
            lacking = self._download_small(batch)
            for record in batch:
                # Content that is still missing belongs to a large page, or to one changed since the listing.
                is_saved = record.digest not in lacking or self._archive.has(record.digest.hex())
                now = record if is_saved else self._download(record)
                self._reporter.advance(1, now.size if now else 0)
                if now is not None:
                    yield _entry(now)

    def _save_locked_bucket(self, bucket: str) -> Iterator[BackupEntry]:
        """Save the current and the locked versions of a bucket with Object Lock, and yield their entries."""
        versions = (
            (page.record, page.revision.lock, is_current)
            for page, is_current in versions_to_save(self._client, bucket)
            if page.record and kind_of(page.name).is_backed_up
        )
        for batch in grouped(versions, BATCH_MAX_PAGES):
            self._download_small((record for record, _, is_current in batch if is_current))
            for record, lock, is_current in batch:
                if self._archive.has(record.digest.hex()) or self._download(record, record.version):
                    self._reporter.advance(is_current, record.size * is_current)
                    yield structs.replace(_entry(record), lock=_backup_lock(lock), is_current=is_current)
                elif is_current:
                    yield from (self._with_lock(it) for it in self._save_pages([record]))

    def _with_lock(self, entry: BackupEntry) -> BackupEntry:
        """Return the entry with the lock that its version has now."""
        page = self._client.find_version(entry.name, parse_version(entry.version))
        return structs.replace(entry, lock=_backup_lock(page.revision.lock)) if page else entry

    def _download_small(self, records: Iterable[Record]) -> set[bytes]:
        """Download, in groups, the small ones among these current pages whose content the archive lacks.

        Return the digests that the archive still lacks.
        """
        lacking = {record.digest: record for record in records if not self._archive.has(record.digest.hex())}
        added: set[bytes] = set()
        for group in grouped_by_size(lacking.values()):
            if len(group) > 1:
                with suppress(Unavailable, IntegrityError):  # `_download` finds and reports the page
                    for data in get_batch(self._client, group).values():
                        added.add(bytes.fromhex(self._archive.add(data)))
        return lacking.keys() - added

    def _download(self, listed: Record, version: int = 0) -> Record | None:
        """Save a version of a page, by default the current one. Return its record, or None if it is gone.

        An unreadable version is reported, and keeps its entry, so that a restore knows what is missing.
        """
        if not listed.size:
            self._archive.add(b"")  # so the configuration is saved even if it has no live copy
        if not listed.size or (listed.name, listed.version) in self._unreadable:
            return listed
        path = self._archive.new_path()
        try:
            page = self._client.download(listed.name, path, on_progress=self._reporter, version=version)
        except NotFound:
            return None
        except (Unavailable, IntegrityError) as error:
            self._unreadable.add((listed.name, listed.version))
            self._reporter.warn(f"cannot read {listed.name} ({format_version(listed.version)}): {error}")
            return listed
        self._archive.take(path, page.digest.hex(), page.size)
        if page.version == listed.version:
            return listed
        [found] = self._client.stat([listed.name])
        described = found.record if found is not None else listed
        return structs.replace(described, version=page.version, size=page.size, digest=page.digest)


def _backup_lock(lock: ObjectLock | None) -> BackupLock | None:
    if lock is None or not (lock.mode or lock.legal_hold):
        return None
    return BackupLock(lock.mode, lock.retain_until, lock.legal_hold)


def _entry(record: Record) -> BackupEntry:
    return BackupEntry(
        record.name, format_version(record.version), record.size, record.digest.hex(),
        record.content_type, record.modified, record.copies, record.expires, record.extra,
    )  # fmt: skip
