"""A size-limited directory that keeps the remains of damaged pages.

    quarantine/<key, 32 hex>-<version, 16 hex>.json    name, version, reason, time and expected digest
    quarantine/<key, 32 hex>-<version, 16 hex>.page    the damaged content, if any was left: a file, or a
                                                       directory of fragments

The store never serves these files. They are for operators: if no other server had the page, this is the
only copy left.
"""

import json
import os
import time
from collections import Counter, OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dws.protocol.messages import Dropped, MalformedMessage, Record
from dws.protocol.names import format_version
from dws.runtime.files.store_directory import make_directory, sync_directory, sync_file
from dws.stores.interface import Damaged
from dws.stores.pages.page_files import FILE_NAME, file_name
from dws.stores.pages.page_layout import delete, files_of
from dws.stores.pages.page_tables import record_key

#: The limit on quarantined pages, regardless of their size. Beyond it, the oldest are deleted.
PAGES_MAX: Final = 10_000


class _Details(msgspec.Struct):
    name: str


class Quarantine:
    """A directory of damaged pages. Only `counters` may be read outside the writer thread."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        """Open the directory. Above `bytes_max` the oldest pages are deleted, but never the newest one."""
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
                size = _size_of(page) if page.exists() else 0
                found.append((entry.stat().st_mtime_ns, entry.name.removesuffix(".json"), size))
        for _, stem, size in sorted(found):
            self._note(stem, size)

    def keep(self, stem: str, record: Record, page: Damaged, bytes_left: bytes | Path | None) -> None:
        """Durably quarantine a page's remaining content, given as bytes or as a path to move. Raises OSError
        (including ENOSPC) or SyncFailed."""
        target = self.directory / f"{stem}.page"
        size = 0
        if isinstance(bytes_left, Path):
            # If the page's files are gone, only the reason is recorded.
            with suppress(FileNotFoundError):
                bytes_left.stat()
                delete(target)
                bytes_left.rename(target)
                size = _size_of(target)
        elif bytes_left is not None:
            _write(target, bytes_left)
            size = len(bytes_left)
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
        self._note(stem, size)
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
        while len(self._sizes) > 1 and (
            self.counters["bytes"] > self._bytes_max or len(self._sizes) > PAGES_MAX
        ):
            self._delete(next(iter(self._sizes)))
            self.counters["evicted"] += 1


def _stem_of(page: Dropped) -> str:
    return file_name(record_key(page.name, page.version))


def _size_of(page: Path) -> int:
    return sum(file.stat().st_size for file in files_of(page))


def _write(path: Path, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        sync_file(descriptor, path)
    finally:
        os.close(descriptor)
