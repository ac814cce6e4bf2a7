"""Creation of a backup, which copies every page of a running cluster into a directory or an S3 bucket.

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
from functools import lru_cache, partial
from itertools import chain
from math import inf

from blake3 import blake3
from msgspec import Struct, structs

from dws.backup.ancestry.record import add_mark
from dws.backup.ancestry.standing import admit
from dws.backup.base.buffers import own_buffers
from dws.backup.base.interface import BackupReader, BackupWriter
from dws.backup.base.manifest import (
    CONTENT_KINDS,
    BackupEntry,
    BackupFooter,
    BackupHeader,
    BackupLock,
    is_tied_to_cluster,
)
from dws.backup.base.reporter import Reporter
from dws.backup.base.retention import PAUSE_MAX_S, Retention
from dws.backup.baseline import baseline_for, describe_loss
from dws.backup.locked_versions import locked_buckets, versions_to_save
from dws.backup.missing_blobs import IncompleteSite, SiteBlobs, incomplete_site
from dws.backup.stores.interface import StoreError
from dws.errors import Conflict, DwsError, IntegrityError, NotFound, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.primitives.stored_times import is_misdated
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ObjectLock, Record
from dws.protocol.names import ROSTER_PAGE, TENANCY_PREFIXES, format_version, parse_version
from dws.protocol.namespace import kind_of
from dws.protocol.releases import blob_name, read_state
from dws.sdk.batching import get_batch, grouped_by_size
from dws.sdk.client import Client
from dws.tenancy.backup_results import BucketReport
from dws.tenancy.history import folder_of
from dws.tenancy.passwords import protected_prefixes

_ROUNDS_MAX = 5
#: No further round starts once the rounds after the first have taken this long.
_REPEATS_MAX_S = 60.0
#: How often a site's state is read again because a deploy removed blobs that the previous state needs.
_STATE_RETRIES_MAX = 10
#: How many of a site's release and file lists stay in memory, where a deploy cannot remove them.
_CACHED_PAGES = 32
#: How often a download starts again because the page was replaced meanwhile.
_RESTARTS_MAX = 3
_COMPARE = "the comparison with the last good backup"


class BackupResult(Struct, frozen=True):
    """A new backup, and what was found while it was created.

    Attributes:
        missing: The older backups that something other than pruning has deleted.
        lost: The damaged objects that older backups now lack.
        loss: A warning if the backup lacks most pages of the last good one, or else "".
        deleted: The number of older backups that were deleted.
        is_prune_refused: True if older backups were kept because the new one may not take their place.
        prune_error: The damage that has prevented pruning, or "".
        failed_checks: The messages of the failed steps that the new backup does not depend on.
    """

    name: str
    end: BackupFooter
    new_bytes: int
    missing: list[str]
    lost: list[str]
    incomplete: list[IncompleteSite]
    loss: str
    deleted: int
    is_prune_refused: bool
    prune_error: str
    failed_checks: tuple[str, ...] = ()
    bucket: BucketReport | None = None

    @property
    def problems(self) -> list[str]:
        """The reasons why the run does not count as a success. Page names in them are not escaped."""
        found = [site.text(f"backup {self.name}") for site in self.incomplete]
        if count := self.end.unreadable:
            found.append(
                f"the backup lacks {count:,} unreadable version{'s' * (count > 1)}; `dws doctor` shows the"
                " cause. Pruning spares the last backup that has each such page"
            )
        if self.missing:
            found.append(
                f"earlier backups, such as {self.missing[-1]}, were deleted from the store; if you did not do"
                " that, revoke the store's key. Under Object Lock, `dws restore --as-of` still reads them"
            )
        if self.prune_error:
            found.append(
                f"no old backup was deleted, because {self.prune_error}; in the store, delete snapshots/NAME"
                " for each backup that `dws restore --verify` cannot read"
            )
        if self.lost:
            found.append(
                f"older backups need files that are missing or damaged ({len(self.lost):,}, such as"
                f" {self.lost[0]}); the new backup does not. `dws restore --verify` lists the affected pages"
            )
        if self.is_prune_refused:
            cause = f"{self.loss}, so " if self.loss else ""
            found.append(f"{cause}no old backup was deleted; run once with --force-prune to delete them")
        return [*found, *self.failed_checks]


def back_up(
    client: Client, archive: BackupWriter, reporter: Reporter, *, keep: Retention | None, force_prune: bool,
    verify: bool, command: str, previous: str = "", with_versions: bool = False,
) -> BackupResult:  # fmt: skip
    """Create a backup. If it is good, or with `force_prune`, delete the backups that `keep` does not keep.

    Args:
        command: The command that a refusal names for a takeover.
        previous: The last backup that the cluster has recorded for this target, to detect an emptied store.

    Raises:
        Conflict: The target's newest backup comes from another cluster, or from another copy of this one.
    """
    standing = admit(client, archive, reporter, command)
    keep = keep and standing.sparing(keep, _cautious_time(archive))
    missing = archive.missing() or ([previous] if previous > max(archive.backups(), default="") else [])
    archive.prepare(reporter, verify=verify)
    saver = _Saver(client, archive, reporter)
    head, end = saver.run()
    # The mark is stored first, so no crash can leave a backup that its own cluster does not recognize.
    end.position, end.takeover = add_mark(client, reporter), standing.takeover
    name = archive.finish(head, end)
    reporter.begin("check the backup", unit="line")
    archive.on_read = reporter.advance
    loss = ""
    with archive.checks.attempt(_COMPARE):
        loss = _loss_since_baseline(archive, name)
    is_accepted = force_prune or not (saver.incomplete or loss)
    if is_accepted and _COMPARE not in archive.checks.failed:
        with archive.checks.attempt("recording the last good backup"):
            archive.set_baseline(name)
    # Object Lock is extended first, so that a failure to prune cannot let it expire.
    archive.protect(reporter)
    reporter.begin("delete old backups", unit="line")
    deleted, prune_error, is_prune_refused = 0, "", False
    try:
        with archive.checks.attempt("pruning"):
            deleted = archive.keep(keep) if keep and is_accepted and not archive.checks.failed else 0
            if keep and not is_accepted:
                is_prune_refused = keep.kept(archive.backups(), archive.time_of) != set(archive.backups())
    except IntegrityError as error:
        prune_error = str(error)
    return BackupResult(
        name, end, archive.new_bytes, missing, archive.unrepaired(), saver.incomplete, loss, deleted,
        is_prune_refused=is_prune_refused, prune_error=prune_error,
        failed_checks=archive.checks.problems, bucket=archive.bucket,
    )  # fmt: skip


def _cautious_time(archive: BackupWriter) -> float:
    """Return the current time, or the newest backup's time if the clock may have jumped ahead since then."""
    now = time.time()
    last = archive.time_of(archive.chosen()).timestamp() if archive.backups() else now
    return last if is_misdated(now, last, PAUSE_MAX_S) else now


def prune(archive: BackupWriter, keep: Retention, *, force: bool) -> int:
    """Delete old backups without making a new one, which a full store would refuse. Return their number."""
    newest = archive.chosen()
    if newest != archive.baseline():
        if not force:
            raise Conflict(
                f"the newest backup, {newest}, may have lost most pages or have an incomplete site, so no old"
                " backup was deleted; add --force-prune to delete them"
            )
        archive.set_baseline(newest)
    return archive.keep(keep)


def _loss_since_baseline(archive: BackupWriter, name: str) -> str:
    """Compare the new backup `name` with the last good one. Return a warning if over half of that backup's
    pages are gone or the comparison fails, and "" otherwise."""
    try:
        baseline = baseline_for(archive, name)
        if baseline is None:
            return ""
        archive.set_baseline(baseline)  # or the next run might choose the new backup
        return describe_loss(archive, baseline, name)
    except StoreError:
        raise  # this says nothing about the backups, so --force-prune would be the wrong advice
    except DwsError as error:
        return f"backup {name} cannot be compared with the earlier backups: {error}"


class _Saver:
    """Copies the pages of a cluster into an archive."""

    def __init__(self, client: Client, archive: BackupWriter, reporter: Reporter) -> None:
        self._client = client
        self._archive = archive
        self._reporter = reporter
        self._holds_target = archive.is_stored_in(client)
        self._unreadable: set[tuple[str, int]] = set()
        """The versions whose download has failed, which later rounds do not try again."""
        self._lacking = 0
        """The number of entries without content in the current round."""
        self.incomplete: list[IncompleteSite] = []
        """The sites that lack files in the current round."""

    def run(self) -> tuple[BackupHeader, BackupFooter]:
        """Write the content and the draft of a manifest, and return the draft's header and footer."""
        if self._holds_target:
            self._reporter.warn(f"{self._archive.location} is in this cluster, and would be lost with it")
        rounds, repeat_until = 0, inf
        while True:
            rounds += 1
            before, label = self._client.status(), "backup" if rounds == 1 else f"backup, round {rounds}"
            if before.closed:
                raise Refused(f"cannot back up: {before.closed}")
            self._reporter.begin(label, before.pages, before.bytes_visible)
            entries = self._entries(locked_buckets(self._client) if before.dws_version else set())
            head, end = self._archive.write_manifest(before.cluster.hex(), self._counted(entries))
            protected = protected_prefixes(self._client.passwords()) if before.dws_version else []
            end.unreadable, end.private = self._lacking, (*self._client.private_prefixes(), *protected)
            after = self._client.status()
            end.omitted_versions = max(0, after.kept_versions - end.locked_versions)
            end.omitted_bytes = max(0, after.kept_bytes - end.locked_bytes)
            end.one_moment = (before.epoch, before.decision) == (after.epoch, after.decision)
            if end.one_moment or rounds == _ROUNDS_MAX or time.monotonic() > repeat_until:
                return head, end
            repeat_until = min(repeat_until, time.monotonic() + _REPEATS_MAX_S)

    def _counted(self, entries: Iterator[BackupEntry]) -> Iterator[BackupEntry]:
        self._lacking, self.incomplete = 0, []
        for entry in entries:
            self._lacking += bool(self._unreadable) and not self._archive.has(entry.digest)
            yield entry

    def _entries(self, locked: set[str]) -> Iterator[BackupEntry]:
        """Save every page's content to the archive, and yield the page's index entry.

        `locked` has the names of the buckets with Object Lock.
        """
        records = (it for it in self._client.list("/", kinds=CONTENT_KINDS) if self._is_wanted(it.name))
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
            yield from self._save_pages(self._restorable(self._client.list(prefix)))

    def _is_wanted(self, name: str) -> bool:
        """Return False for the backups' own objects, which would double the size of each backup."""
        return not (self._holds_target and self._archive.is_own_page(name))

    def _restorable(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the records that a restore may store, and pass the roster to the archive separately."""
        for record in records:
            if record.name == ROSTER_PAGE:
                try:
                    self._archive.attach_roster(partial(self._client.get, ROSTER_PAGE))
                except (NotFound, Unavailable, IntegrityError) as error:
                    self._reporter.warn(f"the backup lacks the hosts' shared settings: {error}")
            if not is_tied_to_cluster(record.name):
                yield record

    def _rest_of_site(self, blobs: SiteBlobs, state: BackupEntry) -> Iterator[BackupEntry]:
        """Complete the backup of a deployed site: save the files of its releases that are not saved yet.

        Yield their backup index entries, and finally `state`, the entry of the page that lists the releases.
        """
        problem = yield from self._missed_blobs(blobs, state)
        for _ in range(_STATE_RETRIES_MAX):
            if problem is None:
                break
            # A deploy may have removed the missing files from the cluster, so try the current release list.
            [page] = self._client.stat([state.name])
            record = self._download(page.record) if page else None
            if record is None:
                return  # the site was removed
            if record.digest.hex() == state.digest:
                break
            state = _entry(record)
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
            for entry in self._save_pages(records):
                blobs.add(entry)
                yield entry
            if len(blobs.digests) == count:
                return incomplete_site(blobs.site, releases, missing)

    def _read(self, name: str, digest: str) -> bytes:
        """Return a saved page's content. It comes from the cluster if the archive cannot decrypt it."""
        if isinstance(self._archive, BackupReader):
            return self._archive.read(digest)
        try:
            data = self._client.get(name)
        except (NotFound, Unavailable) as error:
            raise IntegrityError(f"cannot read {name}: {error}") from None
        if blake3(data).hexdigest() != digest:
            raise IntegrityError(f"{name} kept changing during the backup")
        return data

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
            if page.record and kind_of(page.name).is_backed_up and self._is_wanted(page.name)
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
        for group in _download_groups(lacking.values()):
            if len(group) > 1:
                with suppress(Unavailable, IntegrityError):  # `_download` finds and reports the page
                    for data in get_batch(self._client, group).values():
                        added.add(bytes.fromhex(self._archive.add(data)))
        return lacking.keys() - added

    def _download(self, listed: Record, version: int = 0, restarts: int = 0) -> Record | None:
        """Save a version of a page, by default the current one. Return its record, or None if it is gone.

        An unreadable version is reported, and keeps its entry, so that a restore knows what is missing.
        """
        if not listed.size:
            self._archive.add(b"")  # so the configuration is saved even if it has no live copy
        if not listed.size or (listed.name, listed.version) in self._unreadable:
            return listed
        download = partial(self._client.download, listed.name, on_progress=self._reporter, version=version)
        try:
            page = self._archive.receive(download)
        except NotFound:
            return None
        except (Unavailable, IntegrityError) as error:
            if not version and restarts < _RESTARTS_MAX:
                [now] = self._client.stat([listed.name])
                if now is None or now.record.version != listed.version:
                    return self._download(now.record, restarts=restarts + 1) if now else None
            self._unreadable.add((listed.name, listed.version))
            self._reporter.warn(f"cannot read {listed.name} ({format_version(listed.version)}): {error}")
            return listed
        if page.version == listed.version:
            return listed
        [found] = self._client.stat([listed.name])
        described = found.record if found is not None else listed
        return structs.replace(described, version=page.version, size=page.size, digest=page.digest)


def _download_groups(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Yield the groups of `grouped_by_size`, and split those that exceed the memory budget."""
    limit_bytes = own_buffers().group_bytes
    for group in grouped_by_size(records):
        sizes = [record.size for record in group]
        yield from grouped(group, max(1, limit_bytes // max(sizes))) if sum(sizes) > limit_bytes else [group]


def _backup_lock(lock: ObjectLock | None) -> BackupLock | None:
    if lock is None or not (lock.mode or lock.legal_hold):
        return None
    return BackupLock(lock.mode, lock.retain_until, lock.legal_hold)


def _entry(record: Record) -> BackupEntry:
    return BackupEntry(
        record.name, format_version(record.version), record.size, record.digest.hex(),
        record.content_type, record.modified, record.copies, record.expires, record.extra,
    )  # fmt: skip
