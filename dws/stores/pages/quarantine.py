"""A size-limited directory that keeps the remains of damaged pages.

    quarantine/<key, 32 hex>-<version, 16 hex>.json    name, version, reason, time and expected digest
    quarantine/<key, 32 hex>-<version, 16 hex>.page    the damaged content, if any was left: a file, or a
                                                       directory of fragments

The store never serves these files. If no other server had the page, this is the only copy left. A page that
turns out to be whole is taken back, if the catalog still has its version.
"""

import json
import logging
import os
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from blake3 import blake3

from dws.primitives.grouping import grouped
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import Dropped, MalformedMessage, Record
from dws.protocol.names import format_version
from dws.runtime.files.checked_files import content_of, exists
from dws.runtime.files.store_directory import if_space, make_directory, sync_directory, sync_file
from dws.stores.interface import UNPROVEN, Blob, Damaged
from dws.stores.pages.disk_reads import DirectReadCheck, DiskReads
from dws.stores.pages.page_files import FILE_NAME, FileSlice, delete, file_name, files_of, has_size, slices_of
from dws.stores.pages.page_log import UNREADABLE_FRAME, pages_in
from dws.stores.pages.page_tables import has_digest, inline_key, record_key
from dws.stores.pages.segments import Segments, unpack_extent

_log = logging.getLogger("dws.store")

#: The limit on quarantined pages, regardless of their size. Beyond it, the oldest are deleted.
PAGES_MAX: Final = 10_000
#: How many pages, or frames, one step of taking back examines. Uploads wait while it runs.
_STEP_ENTRIES: Final = 100
#: The staged file of a page that is being taken back. Uploads never count this far.
_HANDLE: Final = 1 << 62

_Result = TypeVar("_Result")
#: The steps of taking back. Each may list pages, and the next one then gets their records from the catalog.
Steps = Generator[list[Dropped], list[Record], _Result]
#: Adds a page to the store, given the files of a large one. Returns False if the page is rejected.
Store = Callable[[Blob, Iterable[FileSlice]], bool]


class _Details(msgspec.Struct):
    name: str


class Quarantine:
    """A directory of damaged pages. Only `counters` may be read outside the writer thread."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        """Open the directory. Above `bytes_max` the oldest pages are deleted, except for the newest one and
        those that may be the last intact copy."""
        self.directory = directory
        self._bytes_max = bytes_max
        self.counters = Counter(pages=0, bytes=0, evicted=0)
        """The pages and bytes in quarantine, and the number of pages evicted since the process started."""
        self._sizes: OrderedDict[str, int] = OrderedDict()  # stem → bytes, the oldest first
        make_directory(directory)
        found = []
        for entry in os.scandir(directory):
            if entry.name.endswith(".json") and FILE_NAME.fullmatch(entry.name.removesuffix(".json")):
                page = directory / (entry.name.removesuffix(".json") + ".page")
                found.append((entry.stat().st_mtime_ns, page.stem, _size_of(page)))
        for _, stem, size in sorted(found):
            self._note(stem, size)

    def keep(self, stem: str, record: Record, page: Damaged, bytes_left: bytes | Path | None) -> None:
        """Durably quarantine a page's remaining content, given as bytes or as a path to move. Raises OSError
        (including ENOSPC) or SyncFailed."""
        target, reason = self.directory / f"{stem}.page", page.reason
        if isinstance(bytes_left, Path):
            if exists(target) and not exists(bytes_left):  # an interrupted call has moved the content
                reason = f"the moved file {UNPROVEN}; {reason}"
            # If the page's files are gone, only the reason is recorded.
            with suppress(FileNotFoundError):
                bytes_left.stat()
                delete(target)
                bytes_left.rename(target)
        elif bytes_left is not None:
            _write(target, bytes_left)
        details = {
            "name": record.name,
            "version": format_version(record.version),
            "reason": reason,
            "chunk": page.chunk,
            "size": record.size,
            "digest": record.digest.hex(),
            "set_aside": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        }
        _write(self.directory / f"{stem}.json", json.dumps(details, indent=2).encode() + b"\n")
        sync_directory(self.directory)
        self._note(stem, _size_of(target))
        self._evict()

    def entries(self, after: str, limit: int) -> dict[str, Dropped | None]:
        """Return up to `limit` pages whose content is here, by the stems of their files that follow `after`.
        A page is None if its details are missing or damaged."""
        files = filter(FILE_NAME.match, os.listdir(self.directory))
        stems = sorted(name.removesuffix(".page") for name in files if name.endswith(".page"))
        return {stem: self._page_of(stem) for stem in [each for each in stems if each > after][:limit]}

    def erase(self, pages: Sequence[Dropped]) -> None:
        """Durably delete these pages, if they are here."""
        for page in pages:
            self._delete(_stem_of(page))
        if pages:
            sync_directory(self.directory)

    def take_back(self, segments: Segments, held: Callable[[str, int], object], store: Store) -> Steps[None]:
        """Give the pages that are whole to `store`, except those that it already holds."""
        uncopied: dict[bytes, Record] = {}
        direct_check = DirectReadCheck()
        for stems in grouped(list(self._sizes), _STEP_ENTRIES):
            pages = (self._page_of(it) for it in stems if self._sizes.get(it) or self._is_unproven(it))
            asked = [it for it in pages if it and not held(it.name, it.version)]
            # The catalog replies with the current version of a page if the listed one is gone.
            records = {_stem_of(it): it for it in (yield asked) if Dropped(it.name, it.version) in asked}
            for stem, record in records.items():
                if not self._sizes.get(stem):
                    uncopied[inline_key(record_key(record.name, record.version))] = record
                elif blob := (yield from _whole_file(record, self.directory / f"{stem}.page", direct_check)):
                    self._hand_over(blob, store)
        yield from self._search(segments, uncopied, store)

    def _search(self, segments: Segments, records: dict[bytes, Record], store: Store) -> Steps[None]:
        """Find small pages that could not be copied here. Their segments may still exist."""
        is_complete = True
        for segment in list(segments.sizes) if records else ():
            found = []
            try:
                for frames in grouped(segments.frames(segment), _STEP_ENTRIES):
                    pages = [it for frame in frames for it in pages_in(frame) if it.key in records]
                    found += [(it.key, segments.read(*unpack_extent(it.extent))) for it in pages]
                    yield []
            except UNREADABLE_FRAME:
                is_complete = False
            for key, data in found:
                if key in records and has_digest(data, records[key]):
                    self._hand_over(Blob(records.pop(key), data, _HANDLE), store)
                    yield []
        for record in records.values() if is_complete else ():  # a new reason ends the search for good
            gone = Damaged(record.name, record.version, 0, "it was unreadable, and its content is gone")
            with if_space():
                self.keep(_stem_of(record), record, gone, None)
            yield []

    def _hand_over(self, blob: Blob, store: Store) -> None:
        record, stem = blob.record, _stem_of(blob.record)
        if store(blob, () if blob.data else slices_of(self.directory / f"{stem}.page", 0, record.size)):
            self.erase([Dropped(record.name, record.version)])
            _log.warning("%s is whole, and was taken back from the quarantine", record.name)

    def _is_unproven(self, stem: str) -> bool:
        """Return True unless the page is known to be corrupt, or to be intact on another server."""
        details = content_of(self.directory / f"{stem}.json")
        return details == b"" or f" {UNPROVEN}; ".encode() in (details or b"")

    def _page_of(self, stem: str) -> Dropped | None:
        try:
            details = msgspec.json.decode((self.directory / f"{stem}.json").read_bytes(), type=_Details)
            page = Dropped(details.name, int(stem[-16:], 16))
            return page if _stem_of(page) == stem else None
        except (OSError, OverflowError, ValueError, *MalformedMessage):
            return None

    def _delete(self, stem: str) -> None:
        for suffix in (".page", ".json"):
            delete(self.directory / (stem + suffix))
        self.counters["bytes"] -= self._sizes.pop(stem, 0)
        self.counters["pages"] = len(self._sizes)

    def _note(self, stem: str, size: int) -> None:
        self.counters["bytes"] += size - self._sizes.pop(stem, 0)
        self._sizes[stem] = size
        self.counters["pages"] = len(self._sizes)

    def _evict(self) -> None:
        for stem in list(self._sizes)[:-1]:
            if self.counters["bytes"] <= self._bytes_max and len(self._sizes) <= PAGES_MAX:
                break
            if not self._is_unproven(stem):
                self._delete(stem)
                self.counters["evicted"] += 1


def is_movable(page: Path) -> bool:
    """Return False if the disk cannot read the inodes of a page's files, which `keep` needs."""
    try:
        _size_of(page)
    except OSError:
        return False
    return True


def _whole_file(record: Record, path: Path, direct_check: DirectReadCheck) -> Steps[Blob | None]:
    """Read a page from the disk. Return it if it is whole, with its content if it is small."""
    digests, data = bytearray(), b""
    try:
        for start in range(0, record.size, CHUNK_BYTES):
            yield []
            with DiskReads(direct_check) as disk:
                pieces = slices_of(path, start, min(record.size, start + CHUNK_BYTES))
                data = b"".join(bytes(disk.read(it.path, it.start, it.size)) for it in pieces)
            digests += blake3(data).digest()
        is_whole = has_size(path, record.size, 0, record.size)
    except OSError as error:
        _log.warning("cannot read %s, which will be tried again: %s", path, error)
        return None
    listed = bytes(digests) if record.size > CHUNK_BYTES else b""
    is_whole &= (blake3(listed).digest() == record.list_digest) if listed else (digests == record.digest)
    content = data if record.size <= INLINE_MAX_BYTES else None
    return Blob(record, content, _HANDLE, listed) if is_whole else None


def _stem_of(page: Dropped | Record) -> str:
    return file_name(record_key(page.name, page.version))


def _size_of(page: Path) -> int:
    return sum(file.stat().st_size for file in files_of(page)) if exists(page) else 0


def _write(path: Path, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        sync_file(descriptor, path)
    finally:
        os.close(descriptor)
