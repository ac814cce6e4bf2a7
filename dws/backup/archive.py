"""A backup directory: content-addressed page data, and one manifest per backup.

    DIR/manifests/20261219T205047Z.jsonl    one version per line, between a header and a footer
    DIR/objects/3f/3fa9…                    page content, named by its BLAKE3 digest
    DIR/baseline                            the name of the last accepted backup (baseline.py)

- An object gets its final name only after it is synced, and a manifest only after all its objects are. Every
  manifest that exists is therefore complete, even after a crash or power loss.
- A version that the cluster could not read is listed without an object, and counted in the footer.
- Identical content is stored once across all backups.
- Only one process may write at a time. Others fail immediately.
- Manifests are plain text, so they work with `less`, `grep`, `diff` and `jq`.
- A page's locked older versions precede its current version, oldest first.
"""

import os
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, time, timedelta
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import msgspec
from blake3 import blake3
from msgspec import Struct

from dws.access.exposure import guarded_prefix
from dws.errors import ConfigError, DwsError, IntegrityError
from dws.primitives.digest_set import DigestSet
from dws.protocol.limits import MIB
from dws.protocol.messages import ObjectLock
from dws.protocol.namespace import DATA
from dws.stores.atomic_files import write_atomic
from dws.stores.store_directory import make_private
from patterns.zeromq.portable import lock_file, sync_path

FORMAT: Final = 1
#: The format of a backup that has locks. Older releases refuse it, because they would restore without them.
LOCKS_FORMAT: Final = 2
#: The format of a backup that lacks a guard's content. Older releases would restore its pages unprotected.
LOST_GUARD_FORMAT: Final = 3
#: The kinds that are backed up as ordinary pages. The configuration and the logs have steps of their own.
CONTENT_KINDS: Final = frozenset(kind for kind in DATA if kind.is_backed_up)
#: A backup is named after its time, so names sort chronologically.
_NAME: Final = "%Y%m%dT%H%M%SZ"
#: New objects are synced in groups. Eight parallel syncs take a tenth of the time of sequential ones.
_WAITING_MAX: Final = 1000
_SYNCS: Final = 8
_WAITING_BYTES_MAX: Final = 256 * MIB
_END_MAX_BYTES: Final = 4096
_REPORTED_LINES: Final = 1000
#: With an explicit buffer size, opening a file takes one system call fewer.
_WRITE_BUFFER_BYTES: Final = 4096

_Line = TypeVar("_Line")


class BackupHeader(Struct):
    """The first line of a backup manifest: the format version, and the cluster id in hex."""

    dws_backup: int
    cluster: str


class BackupLock(Struct, omit_defaults=True):
    """The Object Lock of a version. Unlike an ObjectLock, it is written with its field names."""

    mode: str = ""
    retain_until: float = 0.0
    legal_hold: bool = False

    @property
    def object_lock(self) -> ObjectLock:
        return ObjectLock(self.mode, self.retain_until, self.legal_hold)


class BackupEntry(Struct, omit_defaults=True):
    """One version of a page in a backup manifest. `version` is formatted as in `dws stat`. `copies` is the
    requested replica count (0: the cluster default). `expires` is a Unix time (0: never)."""

    name: str
    version: str
    size: int
    digest: str
    content_type: str
    modified: float
    copies: int
    expires: int = 0
    extra: dict[str, str] = {}
    lock: BackupLock | None = None
    is_current: bool = True

    def has_expired(self, now: float) -> bool:
        return 0 < self.expires <= now


class BackupFooter(Struct):
    """The last line of a backup manifest: the number and size of its current pages, and what else it has.

    Attributes:
        one_moment: True if the backup is a consistent snapshot of the cluster.
        history: Whether the backup includes the buckets' history. No backup does.
        locked_versions: The number of older versions that it has all the same, because they were locked.
        omitted_versions: The number of the cluster's other older versions, or None if it was not recorded.
        unreadable: The number of listed versions whose content the cluster could not provide.
    """

    pages: int
    bytes: int
    one_moment: bool
    history: bool = False
    locked_versions: int = 0
    locked_bytes: int = 0
    omitted_versions: int | None = None
    omitted_bytes: int | None = None
    unreadable: int = 0


class Archive:
    """A read-only view of a backup directory.

    Attributes:
        on_read: Called with the number of manifest lines read since the last call, to show progress.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._manifests = directory / "manifests"
        self._objects = directory / "objects"
        self._baseline = directory / "baseline"
        self._objects_text = str(self._objects)
        self.on_read: Callable[[int], None] = lambda lines: None

    def backups(self) -> list[str]:
        """Return the backup names, oldest first. Raises ConfigError if this is not a backup directory."""
        if not self._manifests.is_dir():
            raise ConfigError(f"{self.directory} is not a backup directory; create one with `dws backup`")
        return sorted(path.stem for path in self._manifests.glob("[0-9]*.jsonl"))

    def chosen(self, at: str = "") -> str:
        """Return the newest backup, or the newest taken at or before the time `at`. Raises ConfigError."""
        backups = self.backups()
        if not backups:
            raise ConfigError(f"{self.directory} has no backup yet")
        if not at:
            return backups[-1]
        until = _until(at)
        by_then = [backup for backup in backups if backup <= until]
        if not by_then:
            raise ConfigError(f"{self.directory} has no backup from {at} or earlier; oldest: {backups[0]}")
        return by_then[-1]

    def entries(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the current pages of a backup. Raises DwsError if its manifest is damaged or incomplete."""
        return (entry for entry in self.versions(backup) if entry.is_current)

    def versions(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the same as `entries`, and also the locked older versions."""
        decode = msgspec.json.Decoder(BackupEntry).decode
        with self._manifest(backup).open("rb") as file:
            _check_head(file)
            number, last = 1, b""
            for line in file:
                if last:
                    number += 1
                    if number % _REPORTED_LINES == 0:
                        self.on_read(_REPORTED_LINES)
                    yield _decoded(decode, last, file, number)
                last = line
            end = _decoded(msgspec.json.Decoder(BackupFooter).decode, last, file)
            if (expected := end.pages + end.locked_versions) != number - 1:
                raise DwsError(f"{file.name} lists {number - 1:,} pages, but its footer says {expected:,}")

    def end(self, backup: str) -> BackupFooter:
        """Return the footer of a backup's manifest."""
        with self._manifest(backup).open("rb") as file:
            _check_head(file)
            file.seek(max(file.tell(), file.seek(0, os.SEEK_END) - _END_MAX_BYTES))
            last = file.read().rstrip(b"\n").rpartition(b"\n")[2]
            return _decoded(msgspec.json.Decoder(BackupFooter).decode, last, file)

    def cluster(self, backup: str) -> str:
        """Return the id, in hex, of the cluster that a backup was made of."""
        with self._manifest(backup).open("rb") as file:
            return _check_head(file).cluster

    def unreadable(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the versions that a backup could not save, unless another backup has saved their content."""
        if self.end(backup).unreadable:
            yield from (entry for entry in self.versions(backup) if not self.has(entry.digest))

    def baseline(self) -> str:
        """Return the name of the backup that new backups are compared with, or "" if none is set."""
        return self._baseline.read_text("ascii", "replace").strip() if self._baseline.exists() else ""

    def _manifest(self, backup: str) -> Path:
        return self._manifests / f"{backup}.jsonl"

    def has(self, digest: str) -> bool:
        try:
            os.stat(self._file(digest))
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def path(self, digest: str) -> Path:
        return Path(self._file(digest))

    def _file(self, digest: str) -> str:
        # Building a Path takes longer than the system call that uses it.
        return f"{self._objects_text}/{digest[:2]}/{digest}"

    def check(self, digest: str) -> Path:
        """Return the path of the content file with this digest. Raises IntegrityError if missing or damaged.
        """
        path = self.path(digest)
        with _expecting_file(path):
            _check_digest(path, blake3().update_mmap(path).hexdigest(), digest)
        return path

    def read(self, digest: str) -> bytes:
        """Return the backed-up content with this digest. Raises IntegrityError if missing or damaged."""
        path = self._file(digest)
        with _expecting_file(path), open(path, "rb", buffering=0) as file:
            data = file.readall()
        _check_digest(path, blake3(data).hexdigest(), digest)
        return data


class WritableArchive(Archive):
    """A backup directory that this process has locked for writing. Create one with `writable`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._incoming = directory / "incoming"
        self._waiting: dict[str, str] = {}
        self._waiting_bytes = 0
        self.new_bytes = 0

    def has(self, digest: str) -> bool:
        return digest in self._waiting or super().has(digest)

    def read(self, digest: str) -> bytes:
        return Path(self._waiting[digest]).read_bytes() if digest in self._waiting else super().read(digest)

    def add(self, data: bytes) -> str:
        """Store page content, unless the backup directory already has it, and return its digest."""
        digest: str = blake3(data).hexdigest()
        if not self.has(digest):
            path = f"{self._incoming}/{digest}"
            with open(path, "wb", buffering=_WRITE_BUFFER_BYTES) as file:
                file.write(data)
            self._queue(path, digest, len(data))
        return digest

    def new_path(self) -> Path:
        """Return a new temporary path in the backup directory, for content to be added with `take`."""
        return self._incoming / secrets.token_hex(8)

    def take(self, path: Path, digest: str, size: int) -> None:
        """Move a temporary file (from `new_path`) into the backup directory, named by its content digest."""
        if self.has(digest):
            path.unlink()
        else:
            self._queue(str(path), digest, size)

    def _queue(self, path: str, digest: str, size: int) -> None:
        self._waiting[digest] = path
        self._waiting_bytes += size
        self.new_bytes += size
        if len(self._waiting) >= _WAITING_MAX or self._waiting_bytes >= _WAITING_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        """Fsync the newly added content files and move them from temporary to final names."""
        _sync(self._waiting.values())
        for digest, path in self._waiting.items():
            try:
                os.replace(path, self._file(digest))
            except FileNotFoundError:
                self.path(digest).parent.mkdir(exist_ok=True)
                os.replace(path, self._file(digest))
        self._waiting.clear()
        self._waiting_bytes = 0

    def write_manifest(self, cluster: str, entries: Iterator[BackupEntry]) -> tuple[Path, BackupFooter]:
        """Write a backup's page list to a temporary file. Return its path and totals, to pass to `finish`."""
        encode = msgspec.json.Encoder().encode
        path = self.new_path()
        end = BackupFooter(0, 0, False)
        with path.open("xb") as file:
            file.write(encode(BackupHeader(FORMAT, cluster)) + b"\n")
            needed_format = FORMAT
            for entry in entries:
                file.write(encode(entry) + b"\n")
                if entry.lock is not None:
                    needed_format = max(needed_format, LOCKS_FORMAT)
                if guarded_prefix(entry.name) and not self.has(entry.digest):
                    needed_format = LOST_GUARD_FORMAT
                if entry.is_current:
                    end.pages += 1
                    end.bytes += entry.size
                else:
                    end.locked_versions += 1
                    end.locked_bytes += entry.size
            file.seek(0)
            file.write(encode(BackupHeader(needed_format, cluster)))  # it has the same length
        return path, end

    def finish(self, manifest: Path, end: BackupFooter) -> str:
        """Complete a backup: fsync its content files, then publish its manifest. Return its name."""
        with manifest.open("ab") as file:
            file.write(msgspec.json.encode(end) + b"\n")
        self._flush()
        # Sync every folder, because the backup may use objects that an interrupted run has added.
        _sync([*self._objects.iterdir(), self._objects, manifest])
        backup = datetime.now(UTC).strftime(_NAME)
        # The new backup must sort last even if the clock went back, or `keep` would delete it.
        if backup <= (newest := max(self.backups(), default="")):
            backup = (datetime.fromisoformat(newest) + timedelta(seconds=1)).strftime(_NAME)
        manifest.replace(self._manifest(backup))
        _sync([self._manifests])
        return backup

    def set_baseline(self, backup: str) -> None:
        """Durably store the name of the backup that later backups are compared with."""
        write_atomic(self._baseline, f"{backup}\n")

    def keep(self, count: int) -> int:
        """Delete all but the newest `count` backups, and unused content. Return how many were deleted.

        The last backup that has a page which one of those could not read stays too.
        """
        backups = self.backups()
        kept = {*backups[-count:], *self._last_with_unreadable(backups[-count:])}
        old = [backup for backup in backups if backup not in kept]
        if not old:
            return 0
        needed = DigestSet(bytes.fromhex(entry.digest) for backup in kept for entry in self.versions(backup))
        for backup in old:
            self._manifest(backup).unlink()
        _sync([self._manifests])  # so that a crash cannot bring back a manifest whose objects are gone
        for digest in self.digests():
            if bytes.fromhex(digest) not in needed:
                self.path(digest).unlink()
        return len(old)

    def _last_with_unreadable(self, partial: list[str]) -> Iterator[str]:
        """Yield the newest backups that have the pages which the `partial` backups could not read."""
        lacking = {entry.name for backup in partial for entry in self.unreadable(backup) if entry.is_current}
        for backup in reversed(self.backups()):
            if not lacking:
                return
            found = {it.name for it in self.entries(backup) if it.name in lacking and self.has(it.digest)}
            if found:
                lacking -= found
                yield backup

    def set_aside(self, digest: str) -> Path:
        """Move a corrupt backed-up page to `damaged/`, so it can be saved again. Return its new path."""
        aside = self.directory / "damaged" / digest
        aside.parent.mkdir(exist_ok=True)
        return self.path(digest).replace(aside)

    def digests(self) -> Iterator[str]:
        for folder in sorted(self._objects.iterdir()):
            yield from os.listdir(folder)


@contextmanager
def writable(directory: Path) -> Iterator[WritableArchive]:
    """Lock a backup directory for writing, creating it if needed, and close it to other users.

    Raises ConfigError if another process has locked it, or if it is neither empty nor a backup directory.
    """
    manifests = directory / "manifests"
    if not manifests.is_dir() and directory.exists() and any(directory.iterdir()):
        raise ConfigError(f"{directory} is not empty and not a backup directory; use a new or empty one")
    for path in (manifests, directory / "objects", directory / "incoming"):
        path.mkdir(parents=True, exist_ok=True)
    make_private(directory)
    with (directory / "lock").open("ab") as lock:
        try:
            lock_file(lock.fileno())
        except BlockingIOError:
            raise ConfigError(f"another `dws backup` is writing to {directory}") from None
        # Delete the leftovers of an interrupted backup.
        shutil.rmtree(directory / "incoming")
        (directory / "incoming").mkdir()
        yield WritableArchive(directory)


@contextmanager
def _expecting_file(path: Path | str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise IntegrityError(f"{path} is missing") from None


def _check_digest(path: Path | str, found: str, expected: str) -> None:
    if found != expected:
        raise IntegrityError(f"{path} is damaged: its content does not match the digest in its name")


def _sync(paths: Iterable[Path | str]) -> None:
    """Fsync these files and directories in parallel."""
    listed = list(paths)
    with ThreadPoolExecutor(_SYNCS) as pool:
        list(pool.map(_fsync, (listed[start::_SYNCS] for start in range(min(_SYNCS, len(listed))))))


def _fsync(paths: Iterable[Path | str]) -> None:
    for path in paths:
        sync_path(path)


def _check_head(file: BinaryIO) -> BackupHeader:
    head = _decoded(msgspec.json.Decoder(BackupHeader).decode, file.readline(), file, 1)
    if head.dws_backup > LOST_GUARD_FORMAT:
        raise DwsError(f"{file.name} has backup format {head.dws_backup}, which requires a newer dws release")
    return head


def _decoded(decode: Callable[[bytes], _Line], line: bytes, file: BinaryIO, number: int = 0) -> _Line:
    """Decode the line with this number, or by default the last line, of a manifest."""
    try:
        return decode(line)
    except msgspec.DecodeError as error:
        where = f"{file.name}, line {number}" if number else f"{file.name}, last line"
        raise DwsError(f"{where} is not a valid backup manifest line: {error}") from None


def _until(text: str) -> str:
    """Convert an ISO time (UTC by default) to a backup name. A date alone means the end of that day."""
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ConfigError(f"invalid time {text!r}: use the form 2026-12-18 or 2026-12-18T14:30") from None
    if len(text.strip()) <= len("2026-12-18"):
        moment = datetime.combine(moment, time.max)
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).astimezone(UTC).strftime(_NAME)
