"""Writes and prunes encrypted backups, without being able to read their content."""

import random
import sqlite3
from collections.abc import Iterable, Iterator, Set
from concurrent.futures import Executor
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import BinaryIO, Final, cast

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from dws.backup.base.interface import BackupRunning, BackupWriter, Download, Reporter, SideChecks
from dws.backup.base.manifest import BackupEntry, BackupFooter, BackupHeader, Dispute
from dws.backup.encrypted.keys import WriteKey
from dws.backup.encrypted.layout import (
    BASELINE,
    DISPUTE,
    FORMAT,
    INVENTORY,
    JOURNAL,
    LISTS,
    LOCKS,
    PACKS,
    RETENTION,
    SNAPSHOTS,
    Chunk,
    JournalEntry,
    Line,
    PackInfo,
    Snapshot,
    is_leftover,
    is_object,
)
from dws.backup.encrypted.lists import ListWriter, PreviousManifest, reusable_lists
from dws.backup.encrypted.lock import WriterLock
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.packer import ContentStream, Packer
from dws.backup.encrypted.parallel import request_pool, run_ahead
from dws.backup.encrypted.reader import EncryptedBackups
from dws.backup.encrypted.scratch import PackUsage, Rows, scratch_database, uses_of
from dws.backup.stores.interface import (
    DefaultRetention,
    Store,
    StoreError,
    StoreFull,
    StoreUnavailable,
    survey,
)
from dws.client.download import Page
from dws.errors import ConfigError, IntegrityError
from dws.protocol.limits import MIB
from dws.protocol.names import name_error
from dws.sdk.client import Client
from dws.tenancy.records.backups import BucketReport, LockState

#: Content is uploaded again if less than this share of its pack is in use, so that the pack can be deleted.
_REUSED_MIN_SHARE: Final = 0.25
_SAMPLED_OLD_PACKS: Final = 2
_PACKS_AHEAD: Final = 2
#: A pack is read back in parts, because the allocator keeps the peak memory of each thread.
_READ_BACK_BYTES: Final = 2 * MIB

_READ_SNAPSHOTS: Final = "reading the kept backups"
_READ_INVENTORY: Final = "looking for deleted backups"
_READ_BACK: Final = "reading back the new backup"
_CLEAN_UP: Final = "deleting temporary objects"

#: Locks are extended by this multiple of the period, so that most runs extend only those of new objects.
_LOCK_MARGIN: Final = 1.25


class Protection(Struct, frozen=True):
    """The needed objects that were stored before `stored_before` are locked until `until`."""

    mode: str = ""
    until: float = 0.0
    stored_before: float = 0.0

    def renewed(self, wanted: DefaultRetention, now: float) -> "Protection":
        """Return this protection if it is still enough, or else a new one that covers no object yet."""
        if self.mode == wanted.mode and wanted.period_s <= self.until - now <= wanted.period_s * _LOCK_MARGIN:
            return self
        return Protection(wanted.mode, now + wanted.period_s * _LOCK_MARGIN)


def extend_locks(
    metadata: MetadataStore, names: Set[str], pool: Executor, reporter: Reporter,
    checks: SideChecks, *, is_complete: bool,
) -> BucketReport:  # fmt: skip
    """Lock objects for the bucket's default retention period, if it has one. Return what the bucket does.

    A bucket locks an object for a period from its upload, but a pack is needed for as long as any backup
    refers to it. Each run therefore makes sure that every needed object stays locked for that long from now.

    Args:
        checks: Collects the errors of the store.
        is_complete: False if `names` may lack needed objects, because a snapshot could not be read.
    """
    report, lock, outages = survey(metadata.store)
    for outage in outages:
        reporter.warn(str(outage))
    protection = Protection()
    with checks.attempt("reading the record of the locks"), suppress(IntegrityError):
        protection = metadata.get(RETENTION, Protection)
    with checks.attempt("extending the Object Lock"):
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
            if checks.failed:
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


class EncryptedWriter(EncryptedBackups, BackupWriter):
    """Writes one backup to a store whose lock this process holds."""

    def __init__(
        self, metadata: MetadataStore, lock: WriterLock, database: sqlite3.Connection, pool: Executor
    ) -> None:
        super().__init__(metadata, database, pool)
        self._lock = lock
        self._folder = f"{self.location.removeprefix('s3:/')}/"
        """The folder of the objects, if the store is a dws cluster."""
        self._previous = PreviousManifest(database, self._read_run)
        self._packer = Packer(metadata, self._contents, pool, self._previous.locate)
        self._lists = ListWriter(metadata, database, pool)
        self._draft = Rows(database, "draft", tuple[int, int, BackupEntry | None])
        """The new manifest. Each row is a range of the previous manifest, and a new entry that follows it."""
        self._usage = PackUsage(database)
        self._reusable: dict[str, PackInfo] = {}
        self._bad_packs: set[str] = set()
        self._roster = b""
        self._needed: set[str] = set()
        """The objects that the remaining backups need, once `protect` has run."""

    def prepare(self, reporter: Reporter, *, verify: bool) -> None:
        with self.checks.attempt(_CLEAN_UP):
            names = (it.name for it in self._store.list())
            self._store.delete([it for it in names if is_leftover(it) and not it.startswith(LOCKS)])
        # The baseline is reused too, so that undoing a mass deletion does not upload everything again.
        recent = self.backups()[-1:]
        with self.checks.attempt("finding the last good backup"):
            recent = sorted({self.baseline(), *recent} & set(self.backups()))
        snapshots = list(self._intact_snapshots(recent, reporter))
        packs = {name: info for snapshot in snapshots for name, info in snapshot.packs.items()}
        self._bad_packs = {name for it in snapshots for name in it.damaged if name in self._sizes}
        if verify:
            others = self._intact_snapshots(set(self.backups()) - set(recent), reporter)
            self._check_packs(
                {name: info for it in others for name, info in it.packs.items()} | packs, reporter
            )
        else:
            sample = random.sample(sorted(packs), min(len(packs), _SAMPLED_OLD_PACKS))
            sample += (name for name, info in packs.items() if self._sizes.get(name) != info.size_bytes)
            self._check_packs({name: packs[name] for name in sample}, reporter)
        self._reusable = {
            name: info
            for name, info in packs.items()
            if name not in self._bad_packs
            and self._sizes.get(name) == info.size_bytes
            and info.used_bytes >= info.content_bytes * _REUSED_MIN_SHARE
        }
        reporter.begin("read the last backup", unit="line")
        for snapshot in snapshots:
            with self.checks.attempt("reading the last backup"):
                for name, error in self._download_lists(snapshot.lists):
                    self._note_damage(name, error, reporter)
            if snapshot is snapshots[-1]:
                self._load_previous(snapshot, reporter)
            else:
                self._reuse(snapshot, reporter)
        with self.checks.attempt("resuming the interrupted backup"):
            self._resume(reporter, verify)

    def _note_damage(self, name: str, error: IntegrityError, reporter: Reporter) -> None:
        if name not in self.damaged:
            self.damaged.append(name)
            reporter.warn(str(error))

    def _intact_snapshots(self, backups: Iterable[str], reporter: Reporter) -> Iterator[Snapshot]:
        for backup in backups:
            try:
                with self.checks.attempt(_READ_SNAPSHOTS):
                    yield self._snapshot(backup)
            except IntegrityError as error:
                self._note_damage(SNAPSHOTS + backup, error, reporter)

    def _check_packs(self, packs: dict[str, PackInfo], reporter: Reporter) -> None:
        # The first refusal ends the check, because each further request could wait for its retries.
        with self.checks.attempt("checking the stored content"):
            reporter.begin("verify", len(packs), unit="file")
            for name, check in run_ahead(
                self._pool, lambda it: self._read_back(it, packs[it]), packs, _PACKS_AHEAD
            ):
                try:
                    check.result()
                except IntegrityError as error:
                    self._bad_packs.add(name)
                    self._note_damage(name, error, reporter)
                reporter.advance(1, packs[name].size_bytes)

    def _read_back(self, pack: str, info: PackInfo) -> None:
        hasher, size_bytes = blake3(), 0
        for offset in range(0, info.size_bytes + 1, _READ_BACK_BYTES):
            hasher.update(part := self._store.get(pack, offset, _READ_BACK_BYTES))
            size_bytes += len(part)
        if hasher.hexdigest() != info.digest:
            cause = "truncated" if size_bytes < info.size_bytes else "altered"
            raise IntegrityError(f"{self.location}/{pack} is damaged: it is {cause}")

    def _load_previous(self, snapshot: Snapshot, reporter: Reporter) -> None:
        """Prepare the comparison with the newest backup, without its damaged lists."""
        runs = [run for run in snapshot.runs if run.list_name in self._first_rows]
        unusable = snapshot.packs.keys() - self._reusable.keys()
        self._previous.load(runs, unusable, self._reuse_content, reporter.advance)
        for name in reusable_lists(snapshot):
            self._lists.offer(name, snapshot.lists[name])

    def _reuse(self, snapshot: Snapshot, reporter: Reporter) -> None:
        """Make the content and the manifest lines of an older backup available to the new one."""
        reusable = reusable_lists(snapshot)
        for name, info in snapshot.lists.items():
            if name in self._first_rows:
                lines = list(self._rows.read(self._first_rows[name], info.lines))
                for line in lines:
                    if line.chunks:
                        self._reuse_content(line.entry.digest, line.chunks)
                if name in reusable:
                    self._lists.offer(name, info, lines)
                reporter.advance(info.lines)

    def _reuse_content(self, digest: str, chunks: list[Chunk]) -> None:
        usable = [chunk for chunk in chunks if chunk.block.pack in self._reusable]
        for chunk in usable:
            self._contents[chunk.digest] = [chunk]
        if 1 < len(chunks) == len(usable):
            self._contents[digest] = chunks

    def _resume(self, reporter: Reporter, verify: bool) -> None:
        """Make the content that interrupted runs have uploaded available to the new backup."""
        large: dict[str, list[Chunk]] = {}
        read = partial(self._metadata.get, kind=JournalEntry)
        for _, download in run_ahead(self._pool, read, self._names(JOURNAL), _PACKS_AHEAD):
            try:
                journal = download.result()
                is_doubtful = (
                    journal.pack in self._bad_packs
                    or self._sizes.get(journal.pack) != journal.info.size_bytes
                )
                if verify or is_doubtful:
                    self._read_back(journal.pack, journal.info)
            except IntegrityError as error:
                reporter.warn(f"a part of an interrupted backup is uploaded again, because {error}")
                continue
            self._reusable[journal.pack] = journal.info
            for digest, chunks in journal.contents.items():
                if len(chunks) == 1:
                    self._reuse_content(digest, chunks)
                else:
                    large[digest] = chunks  # its other packs may not be known yet
        for digest, chunks in large.items():
            self._reuse_content(digest, chunks)

    def has(self, digest: str) -> bool:
        return self._previous.is_in_window(digest) or self._packer.has(digest)

    def add(self, data: bytes) -> str:
        stream, digest = ContentStream(self._packer), blake3(data).hexdigest()
        stream.write(data)
        stream.finish(digest)
        return digest

    def receive(self, download: Download) -> Page:
        stream = ContentStream(self._packer)
        page = download(cast(BinaryIO, stream))  # a download calls only `write`
        stream.finish(page.digest.hex())
        return page

    def is_stored_in(self, client: Client) -> bool:
        # The lock's name is random, so no other cluster has such a page.
        page = self._folder + self._lock.name
        return self.location.startswith("s3:") and not name_error(page) and client.stat([page]) != [None]

    def is_own_page(self, name: str) -> bool:
        return is_object(name.removeprefix(self._folder))

    def attach_roster(self, page: bytes) -> None:
        self._roster = self._metadata.key.encrypt(page)

    def write_manifest(
        self, cluster: str, entries: Iterator[BackupEntry]
    ) -> tuple[BackupHeader, BackupFooter]:
        end = BackupFooter(0, 0, False)
        self._draft.clear()
        self._usage.clear()
        start = stop = 0
        for entry in entries:
            end.count(entry)
            if found := self._previous.match(entry):
                position, uses = found
                self._usage.add(uses)
                if position != stop:
                    self._draft.append((start, stop, None))
                    start = position
                stop = position + 1
            else:
                self._draft.append((start, stop, entry))
                start = stop
        self._draft.append((start, stop, None))
        return BackupHeader(FORMAT, cluster), end

    def finish(self, head: BackupHeader, end: BackupFooter) -> str:
        self._packer.flush()
        self.new_bytes = self._packer.new_bytes
        packs = self._write_lists()
        backup = self._new_name(end)
        snapshot = Snapshot(
            head.cluster, end, self._lists.runs, self._lists.lists, packs, self._metadata.key.key_file,
            self._roster, sorted(self._bad_packs),
        )  # fmt: skip
        self._check_uploads(snapshot)
        self._metadata.put(SNAPSHOTS + backup, snapshot)
        self._sizes[SNAPSHOTS + backup] = 0  # in case the store cannot be listed again
        with self.checks.attempt(_READ_BACK):
            self._snapshot(backup)
        with self.checks.attempt(_CLEAN_UP):
            self._store.delete(self._names(JOURNAL))
            self._sizes = self._list()
        return backup

    def _write_lists(self) -> dict[str, PackInfo]:
        """Upload the new lines of the draft, and return the packs that its lines refer to."""
        for start, stop, entry in self._draft.read(0, self._draft.count):
            for run in self._previous.runs_between(start, stop):
                if not self._lists.refer_to(run):
                    for line in self._read_run(run):
                        self._lists.append(line)
            if entry is not None:
                line = Line(entry, self._packer.locate(entry.digest))
                self._lists.append(line)
                self._usage.add(uses_of(line))
        self._lists.flush()
        known = self._reusable | self._packer.packs
        return {name: replace(known[name], used_bytes=used) for name, used in self._usage.used_bytes()}

    def _check_uploads(self, snapshot: Snapshot) -> None:
        """Read back the new lists and one new pack, and check that the store has all that a backup needs."""
        try:
            with self.checks.attempt(_READ_BACK):
                for _, error in self._download_lists(snapshot.lists):
                    raise error
                if new := self._packer.packs:
                    self._read_back(*random.choice(list(new.items())))
        except IntegrityError as error:
            # Other uploads may be damaged too, so the next run must not build on them.
            self._store.delete([each.name for each in self._store.list(JOURNAL)])
            raise IntegrityError(f"the store does not return what was just uploaded: {error}") from None
        self._refresh()
        lost = [name for name, info in snapshot.packs.items() if self._sizes.get(name) != info.size_bytes]
        lost += snapshot.lists.keys() - self._sizes.keys()
        if lost:
            raise IntegrityError(f"{self.location}/{lost[0]} was deleted or changed meanwhile; back up again")

    def _refresh(self) -> None:
        """List the store again. Raise BackupRunning if another writer has started or finished."""
        known = set(self.backups())
        self._sizes = self._list()
        self._lock.confirm()
        if self._list_backups() - known:
            raise BackupRunning(f"this backup stalled, and another one was written to {self.location}")

    def baseline(self) -> str:
        try:
            return super().baseline()
        except IntegrityError:
            return ""  # the backup with the most pages takes its place, and this run writes it again

    def set_baseline(self, backup: str) -> None:
        self._metadata.put(BASELINE, backup)

    def set_dispute(self, dispute: Dispute) -> None:
        self._metadata.put(DISPUTE, dispute)

    def missing(self) -> list[str]:
        try:
            with self.checks.attempt(_READ_INVENTORY):
                return super().missing()
        except IntegrityError:
            self.damaged.append(INVENTORY)  # this run writes it again
        return []

    def _write_inventory(self, backups: Iterable[str]) -> None:
        try:
            # Damaged snapshots are left out, so that the operator can delete them without an alarm.
            self._metadata.put(INVENTORY, sorted(it for it in backups if SNAPSHOTS + it not in self.damaged))
        except StoreFull:
            self._store.delete([INVENTORY])  # pruning must work in a full store

    def protect(self, reporter: Reporter) -> None:
        snapshots = self._intact_snapshots(self.backups(), reporter)
        self._needed = {*self._names(SNAPSHOTS), *_needed_by(snapshots)}
        self.bucket = extend_locks(
            self._metadata, self._needed | {BASELINE}, self._pool, reporter, self.checks,
            is_complete=_READ_SNAPSHOTS not in self.checks.failed,
        )  # fmt: skip
        if _READ_INVENTORY not in self.checks.failed:  # or the evidence of a deletion would be lost
            with self.checks.attempt("recording the list of backups"):
                self._write_inventory(self.backups())

    def unrepaired(self) -> list[str]:
        return [name for name in self.damaged if name in self._needed]

    def _saved_entries(self, backup: str) -> Iterator[BackupEntry]:
        return (
            line.entry
            for line in self._lines(backup)
            if line.entry.is_current
            and line.chunks is not None
            and all(chunk.block.pack in self._sizes for chunk in line.chunks)
        )

    def _delete(self, old: list[str], kept: set[str]) -> None:
        needed = _needed_by(map(self._snapshot, kept))
        self._refresh()
        self._write_inventory(kept)
        self._needed = needed
        needed.update(PACKS + name.removeprefix(JOURNAL) for name in self._names(JOURNAL))
        # The snapshots go first, so a kill leaves only objects that the next pruning deletes.
        self._store.delete([SNAPSHOTS + backup for backup in old])
        self._store.delete([name for name in self._names(LISTS) + self._names(PACKS) if name not in needed])
        self._sizes = self._list()


def _needed_by(snapshots: Iterable[Snapshot]) -> set[str]:
    return {name for snapshot in snapshots for name in (*snapshot.lists, *snapshot.packs)}


@contextmanager
def writing(store: Store, key: WriteKey, *, only_prunes: bool = False) -> Iterator[EncryptedWriter]:
    metadata = MetadataStore(store, key)
    with closing(store):
        _check_ours(metadata)
        with (
            WriterLock(metadata, only_prunes=only_prunes) as lock,
            scratch_database() as database,
            request_pool() as pool,
        ):
            yield EncryptedWriter(metadata, lock, database, pool)


def _check_ours(metadata: MetadataStore) -> None:
    """Raise DwsError if the store has backups for another key, or has no backups but other files."""
    store = metadata.store
    if snapshots := [each.name for each in store.list(SNAPSHOTS) if is_object(each.name)]:
        remedy = "use another prefix or directory, or `dws backup-key --existing --replace` with that key"
        metadata.check_key(snapshots, remedy)
    else:
        for name, size_bytes, _ in store.list():
            if size_bytes and not (is_object(name) or is_leftover(name)):  # a folder marker is empty
                raise ConfigError(
                    f"{store.location} is not empty and has no encrypted backups (it has {name!r});"
                    " use a new or empty prefix or directory"
                )
