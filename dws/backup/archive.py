"""A plain backup directory: content-addressed page data, and one manifest per backup.

    DIR/manifests/20261219T205047Z.jsonl    one version per line, between a header and a footer
    DIR/objects/3f/3fa9…                    page content, named by its BLAKE3 digest
    DIR/baseline                            the name of the last accepted backup (baseline.py)
    DIR/dispute                             the note of a cluster that was refused (ancestry.py)

- An object gets its final name only after it is synced, and a manifest only after all its objects are. Every
  manifest that exists is therefore complete, even after a crash or power loss.
- A version that the cluster could not read is listed without an object, and counted in the footer.
- Identical content is stored once across all backups.
- Only one process may write at a time. Others fail immediately.
- Manifests are plain text, so they work with `less`, `grep`, `diff` and `jq`.
- A page's older versions precede its current version, oldest first.
"""

import io
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, TypeVar

import msgspec
from blake3 import blake3

from dws.access.guard_files import guarded_prefix
from dws.backup.base.interface import (
    BackupReader,
    BackupRunning,
    BackupWriter,
    DamagedManifest,
    Download,
    Reporter,
)
from dws.backup.base.manifest import BackupEntry, BackupFooter, BackupHeader, Dispute
from dws.client.download import Page
from dws.errors import ConfigError, DwsError, IntegrityError
from dws.protocol.limits import MIB
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import evict_from_cache, exists
from dws.runtime.files.store_directory import make_private
from dws.runtime.spill import difference
from patterns.zeromq.portable import lock_file, sync_path

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

FORMAT: Final = 1
#: The format of a backup with locks or older versions. Releases that would restore those wrongly refuse it.
LOCKS_FORMAT: Final = 2
#: The format of a backup that lacks a guard's content. Older releases would restore its pages unprotected.
LOST_GUARD_FORMAT: Final = 3
MANIFESTS: Final = "manifests"
_OBJECT_NAME: Final = re.compile("[0-9a-f]{64}")
#: New objects are synced in groups. Eight parallel syncs take a tenth of the time of sequential ones.
_WAITING_MAX: Final = 1000
_SYNCS: Final = 8
#: Synced content is evicted from the page cache, so that a backup on a host leaves that cache to visitors.
_WAITING_BYTES_MAX: Final = 32 * MIB
_END_MAX_BYTES: Final = MIB
_REPORTED_LINES: Final = 1000
#: With an explicit buffer size, opening a file takes one system call fewer.
_WRITE_BUFFER_BYTES: Final = 4096

_Line = TypeVar("_Line")


class Archive(BackupReader):
    """A read-only view of a backup directory."""

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory))
        self.directory = directory
        self._manifests = directory / MANIFESTS
        self._objects = directory / "objects"
        self._baseline = directory / "baseline"
        self._dispute = directory / "dispute"
        self._objects_text = str(self._objects)

    def backups(self) -> list[str]:
        """Return the backup names, oldest first. Raises ConfigError if this is not a backup directory."""
        if not self._manifests.is_dir():
            raise ConfigError(f"{self.directory} is not a backup directory; create one with `dws backup`")
        return sorted(path.stem for path in self._manifests.iterdir() if path.match("[0-9]*.jsonl"))

    def versions(self, backup: str) -> Iterator[BackupEntry]:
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
                raise DwsError(f"{file.name} lists {number - 1:,} files, but its footer says {expected:,}")

    def end(self, backup: str) -> BackupFooter:
        with self._manifest(backup).open("rb") as file:
            _check_head(file)
            file.seek(max(file.tell(), file.seek(0, os.SEEK_END) - _END_MAX_BYTES))
            last = file.read().rstrip(b"\n").rpartition(b"\n")[2]
            return _decoded(msgspec.json.Decoder(BackupFooter).decode, last, file)

    def cluster(self, backup: str) -> str:
        with self._manifest(backup).open("rb") as file:
            return _check_head(file).cluster

    def unreadable(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the versions that a backup could not save, unless another backup has saved their content."""
        if self.end(backup).unreadable:
            yield from (entry for entry in self.versions(backup) if not self.has(entry.digest))

    def baseline(self) -> str:
        return self._baseline.read_text("ascii", "replace").strip() if exists(self._baseline) else ""

    def dispute(self) -> Dispute | None:
        if not exists(self._dispute):
            return None
        with self._dispute.open("rb") as file:
            return _decoded(msgspec.json.Decoder(Dispute).decode, file.readline(), file)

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
        """Return the path of the file with this digest. Raises IntegrityError if missing or damaged."""
        path = self.path(digest)
        with _expecting_file(path):
            _check_digest(path, blake3().update_mmap(path).hexdigest(), digest)
        return path

    def read(self, digest: str) -> bytes:
        path = self._file(digest)
        with _expecting_file(path), open(path, "rb", buffering=0) as file:
            data = file.readall()
        _check_digest(path, blake3(data).hexdigest(), digest)
        return data

    def large_source(self, digest: str) -> Path:
        return self.check(digest)


class _UncachedWriter(io.BufferedWriter):
    """A new file of any size, of which only the latest bytes stay in the page cache."""

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "wb"))
        self._path = path
        self._cached_bytes = 0

    def write(self, data: "ReadableBuffer", /) -> int:
        self._cached_bytes += (size_bytes := super().write(data))
        if self._cached_bytes >= _WAITING_BYTES_MAX:
            self._cached_bytes = 0
            # This starts the writeback of the latest bytes, which the next call can then evict.
            evict_from_cache(self._path)
        return size_bytes


class WritableArchive(Archive, BackupWriter):
    """A backup directory that this process has locked for writing. Create one with `writable`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._incoming = directory / "incoming"
        self._waiting: dict[str, str] = {}
        self._waiting_bytes = 0
        self._draft = self._incoming / "manifest"

    def prepare(self, reporter: Reporter, *, verify: bool) -> None:
        if verify:
            reporter.begin("count the files", unit="file")
            reporter.begin("verify", sum(1 for _ in self.digests()), unit="file")
        for digest in self.digests() if verify else self._sample():
            try:
                with self.checks.attempt("checking the stored content"):
                    reporter.advance(1, self.check(digest).stat().st_size)
                    evict_from_cache(self._file(digest))
            except IntegrityError as error:
                self.damaged.append(digest)
                reporter.warn(f"{error}; moved to {self.set_aside(digest)}")

    def _sample(self) -> list[str]:
        """Return the digests in a random one of the up to 256 folders."""
        folders = list(self._objects.glob("??"))
        return os.listdir(secrets.choice(folders)) if folders else []

    def unrepaired(self) -> list[str]:
        return [digest for digest in self.damaged if not self.has(digest)]

    def has(self, digest: str) -> bool:
        return digest in self._waiting or super().has(digest)

    def read(self, digest: str) -> bytes:
        return Path(self._waiting[digest]).read_bytes() if digest in self._waiting else super().read(digest)

    def add(self, data: bytes) -> str:
        digest: str = blake3(data).hexdigest()
        if not self.has(digest):
            path = f"{self._incoming}/{digest}"
            with open(path, "wb", buffering=_WRITE_BUFFER_BYTES) as file:
                file.write(data)
            self._queue(path, digest, len(data))
        return digest

    def receive(self, download: Download) -> Page:
        path = self._incoming / "download"
        with _UncachedWriter(path) as file:
            page = download(file)
        if self.has(digest := page.digest.hex()):
            path.unlink()
        else:
            self._queue(str(path.replace(self._incoming / digest)), digest, page.size)
        return page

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
            evict_from_cache(path)
            try:
                os.replace(path, self._file(digest))
            except FileNotFoundError:
                self.path(digest).parent.mkdir(exist_ok=True)
                os.replace(path, self._file(digest))
        self._waiting.clear()
        self._waiting_bytes = 0

    def write_manifest(
        self, cluster: str, entries: Iterator[BackupEntry]
    ) -> tuple[BackupHeader, BackupFooter]:
        encode = msgspec.json.Encoder().encode
        head, end = BackupHeader(FORMAT, cluster), BackupFooter(0, 0, False)
        with self._draft.open("wb") as file:
            file.write(encode(head) + b"\n")
            for entry in entries:
                file.write(encode(entry) + b"\n")
                end.count(entry)
                if entry.lock is not None or not entry.is_current:
                    head.dws_backup = max(head.dws_backup, LOCKS_FORMAT)
                if guarded_prefix(entry.name) and not self.has(entry.digest):
                    head.dws_backup = LOST_GUARD_FORMAT
        return head, end

    def finish(self, head: BackupHeader, end: BackupFooter) -> str:
        backup = self._new_name(end)
        with self._draft.open("r+b") as file:
            file.write(msgspec.json.encode(head))  # it has the same length in every format
            file.seek(0, os.SEEK_END)
            file.write(msgspec.json.encode(end) + b"\n")
        self._flush()
        # Sync every folder, because the backup may use objects that an interrupted run has added.
        _sync([*self._objects.iterdir(), self._objects, self._draft])
        self._draft.replace(self._manifest(backup))
        _sync([self._manifests])
        return backup

    def set_baseline(self, backup: str) -> None:
        write_atomic(self._baseline, f"{backup}\n")

    def set_dispute(self, dispute: Dispute) -> None:
        write_atomic(self._dispute, f"{msgspec.json.encode(dispute).decode()}\n")

    def _delete(self, old: list[str], kept: set[str]) -> None:
        unused: Iterable[str] = filter(_OBJECT_NAME.fullmatch, self.digests())
        for backup in sorted(kept, reverse=True):
            unused = difference(unused, (entry.digest for entry in self.versions(backup)))
        for backup in old:
            self._manifest(backup).unlink()
        _sync([self._manifests])  # so that a crash cannot bring back a manifest whose objects are gone
        for digest in unused:
            self.path(digest).unlink()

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
    manifests = directory / MANIFESTS
    if not manifests.is_dir() and directory.exists() and any(directory.iterdir()):
        raise ConfigError(f"{directory} is not empty and not a backup directory; use a new or empty one")
    for path in (manifests, directory / "objects", directory / "incoming"):
        path.mkdir(parents=True, exist_ok=True)
    make_private(directory)
    with (directory / "lock").open("ab") as lock:
        try:
            lock_file(lock.fileno())
        except BlockingIOError:
            raise BackupRunning(f"another `dws backup` is writing to {directory}") from None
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
        raise DamagedManifest(f"{where} is not a valid backup manifest line: {error}") from None
