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
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from dws.primitives.grouping import grouped
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import Dropped, MalformedMessage, Record
from dws.protocol.names import format_version
from dws.runtime.files.checked_files import content_of, exists
from dws.runtime.files.store_directory import if_space, make_directory, sync_directory, sync_file
from dws.stores.interface import Blob, Damaged
from dws.stores.pages.disk_reads import DirectReadCheck, DiskReads
from dws.stores.pages.page_files import FILE_NAME, file_name
from dws.stores.pages.page_layout import FileSlice, delete, files_of, has_size, slices_of
from dws.stores.pages.page_log import UNREADABLE_FRAME, pages_in
from dws.stores.pages.page_tables import has_digest, inline_key, record_key
from dws.stores.pages.segments import Segments, unpack_extent

_log = logging.getLogger("dws.store")

#: The limit on quarantined pages, regardless of their size. Beyond it, the oldest are deleted.
PAGES_MAX: Final = 10_000
#: Up to release 0.7.0, read errors alone put a page here, with these words in its reason.
_UNPROVEN: Final = b" cannot be read; "
#: How many pages, or frames, one step of taking back examines. Uploads wait while it runs.
_STEP_ENTRIES: Final = 100
#: The staged file of a page that is being taken back. Uploads never count this far.
_HANDLE: Final = 1 << 62

#: The steps of taking back. Each may list pages, and the next one then gets their records from the catalog.
Steps = Generator[list[Dropped], list[Record], None]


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
        target = self.directory / f"{stem}.page"
        if isinstance(bytes_left, Path):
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
            "reason": page.reason,
            "chunk": page.chunk,
            "size": record.size,
            "digest": record.digest.hex(),
            "set_aside": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        }
        _write(self.directory / f"{stem}.json", json.dumps(details, indent=2).encode() + b"\n")
        sync_directory(self.directory)
        self._note(stem, _size_of(target))  # an interrupted call may have moved the content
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

    def pages(self) -> Iterator[tuple[tuple[str, int], Path | None]]:
        """Yield the pages that may be whole, each with the path of its content, if that was copied here."""
        for stem, size in list(self._sizes.items()):
            if (size or self._is_unproven(stem)) and (page := self._page_of(stem)):
                yield (page.name, page.version), self.directory / f"{stem}.page" if size else None

    def _is_unproven(self, stem: str) -> bool:
        """Return True unless the page is known to be corrupt, or to be intact on another server."""
        details = content_of(self.directory / f"{stem}.json")
        return details == b"" or _UNPROVEN in (details or b"")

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


class Retrieval:
    """Returns the quarantined pages that are whole to the store, in short steps. Writer thread only.

    Args:
        is_stored: Returns a true value if the store has the page with this name and version.
        store: Adds a page to the store, given the files of a large one. Returns False if it is rejected.
    """

    def __init__(
        self, quarantine: Quarantine, segments: Segments, is_stored: Callable[[str, int], object],
        store: Callable[[Blob, Iterable[FileSlice]], bool],
    ) -> None:  # fmt: skip
        self._quarantine = quarantine
        self._segments = segments
        self._is_stored = is_stored
        self._store = store
        self._direct_check = DirectReadCheck()
        self._steps: Steps | None = None

    def step(self, records: list[Record]) -> list[Dropped] | None:
        """Return the pages whose records the next step needs, or None at the end of a pass."""
        try:
            if self._steps:
                return self._steps.send(records)
            self._steps = self._pass()
            return next(self._steps)
        except StopIteration:
            self._steps = None
            return None

    def _pass(self) -> Steps:
        uncopied: dict[bytes, Record] = {}
        for group in grouped(self._quarantine.pages(), _STEP_ENTRIES):
            paths = {page: path for page, path in group if not self._is_stored(*page)}
            for record in (yield [Dropped(*page) for page in paths]):
                # The catalog replies with the current version of a page if the listed one is gone.
                if (page := (record.name, record.version)) not in paths:
                    continue
                if path := paths.pop(page):
                    yield from self._read(record, path)
                elif record.size <= INLINE_MAX_BYTES:
                    uncopied[inline_key(record_key(*page))] = record
        yield from self._search_segments(uncopied)

    def _read(self, record: Record, path: Path) -> Steps:
        digests, data = bytearray(), b""
        try:
            for start in range(0, record.size, CHUNK_BYTES):
                yield []
                with DiskReads(self._direct_check) as disk:
                    pieces = slices_of(path, start, min(record.size, start + CHUNK_BYTES))
                    data = b"".join(bytes(disk.read(it.path, it.start, it.size)) for it in pieces)
                digests += blake3(data).digest()
            if not has_size(path, record.size, 0, record.size):
                return
        except OSError as error:
            _log.warning("cannot read %s, which will be tried again: %s", path, error)
            return
        listed = bytes(digests) if record.size > CHUNK_BYTES else b""
        if (blake3(listed).digest() == record.list_digest) if listed else (digests == record.digest):
            is_small = record.size <= INLINE_MAX_BYTES
            blob = Blob(record, data if is_small else None, _HANDLE, listed)
            self._take(blob, () if is_small else slices_of(path, 0, record.size))

    def _search_segments(self, records: dict[bytes, Record]) -> Steps:
        """Find small pages that could not be copied to the quarantine. Their segments may still exist."""
        unread: list[int] = []
        for key, data in self._small_pages(records, unread):
            if key in records and has_digest(data, records[key]):
                self._take(Blob(records.pop(key), data, _HANDLE), ())
            yield []
        for record in () if unread else records.values():  # a new reason ends the search for good
            gone = Damaged(record.name, record.version, 0, "it was unreadable, and its content is gone")
            with if_space():
                self._quarantine.keep(_stem_of(gone), record, gone, None)
            yield []

    def _small_pages(self, keys: Collection[bytes], unread: list[int]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and contents of these pages, with empty pairs for pauses. Note failed segments."""
        for segment in list(self._segments.sizes) if keys else ():
            try:
                for frames in grouped(self._segments.frames(segment), _STEP_ENTRIES):
                    yield b"", b""
                    for page in (it for frame in frames for it in pages_in(frame) if it.key in keys):
                        yield page.key, self._segments.read(*unpack_extent(page.extent))
            except UNREADABLE_FRAME:
                unread.append(segment)

    def _take(self, blob: Blob, files: Iterable[FileSlice]) -> None:
        if self._store(blob, files):
            self._quarantine.erase([Dropped(blob.record.name, blob.record.version)])
            _log.warning("%s is whole, and was taken back from the quarantine", blob.record.name)


def _stem_of(page: Dropped | Damaged) -> str:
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
