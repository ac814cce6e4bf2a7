"""Reading pages from the local web server's store, with their digests verified before they are sent.

Small pages are verified whole. For a large page, the requested chunks are verified in a thread and the result
is trusted for a minute, so the page can be sent straight from its files in constant memory.
"""

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

import lmdb
from blake3 import blake3

from dws.protocol.limits import CHUNK_BYTES, KIB
from dws.protocol.messages import Record
from dws.protocol.names import format_version
from dws.stores.pages.page_layout import FileSlice
from dws.stores.pages.page_reader import PageReader

_log = logging.getLogger("dws.http.endpoint")

_READERS_EVERY_S: Final = 60.0
_CHECKED_S: Final = 60.0
_HEAD_BYTES: Final = 64 * KIB
_CHECKED_FILES_MAX: Final = 4_096


class _VerifiedChunks(NamedTuple):
    """A record of which chunks of a file passed their checksum test, and when that result expires."""

    chunks: bytearray
    until: float


class LocalStore:
    """A checksum-verifying reader of the pages on this web server's disk. Event loop thread only.

    It calls `damaged` with the name and version of each corrupt page that it finds.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, reader: PageReader, damaged: Callable[[str, int], None]
    ) -> None:
        self._loop = loop
        self._reader = reader
        self._damaged = damaged
        self._threads = ThreadPoolExecutor(2, "dws-check")
        self._checked: OrderedDict[tuple[str, int], _VerifiedChunks] = OrderedDict()
        self._checking: dict[tuple[str, int], asyncio.Lock] = {}
        self._readers_at = 0.0

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)

    def tick(self, now: float) -> None:
        """Free the LMDB reader slots of dead processes once a minute. Call this about once a second."""
        if now >= self._readers_at:
            self._readers_at = now + _READERS_EVERY_S
            self._reader.check_readers()

    def record(self, name: str, version: int) -> Record | None:
        """Return the metadata of a page version, or None if it is not on this disk or cannot be read."""
        try:
            return self._reader.record(name, version)
        except (OSError, lmdb.Error) as error:
            _log.error("cannot read %r: %s", name[:200], error)
            return None

    async def body(self, record: Record) -> bytes | None:
        """Return a whole page of up to GET_MAX_BYTES, or None if it is missing or corrupt on this disk."""
        if record.size <= CHUNK_BYTES:
            body = self._read(record)
        else:
            body = await self._loop.run_in_executor(self._threads, self._read, record)
        if body is None:
            self._tell_damaged(record)
        return body

    async def file(self, record: Record, start: int, end: int) -> Iterator[FileSlice] | None:
        """Return the file slices with a byte range of a large page, or None if it is missing or corrupt."""
        if await self._check(record, start, end):
            return self._reader.file_slices(record, start, end)
        self._tell_damaged(record)
        return None

    async def head(self, record: Record) -> bytes | None:
        """Return the first 64 KiB of a large page, without verifying its checksum."""
        read = self._reader.read
        return await self._loop.run_in_executor(
            self._threads, read, record.name, record.version, 0, _HEAD_BYTES
        )

    def _read(self, record: Record) -> bytes | None:
        """Read and verify a whole page synchronously. Return None, silently, if it is missing or corrupt."""
        try:
            body = self._reader.get(record.name, record.version)
        except (OSError, lmdb.Error) as error:
            _log.error("cannot read %r: %s", record.name[:200], error)
            return None
        is_right = body is not None and len(body) == record.size and blake3(body).digest() == record.digest
        return body if is_right else None

    def _tell_damaged(self, record: Record) -> None:
        # A page that was deleted in the meantime is not corrupt.
        if self.record(record.name, record.version) is not None:
            _log.error("%s (version %s) is corrupt on this disk", record.name, format_version(record.version))
            self._damaged(record.name, record.version)

    async def _check(self, record: Record, start: int, end: int) -> bool:
        key = (record.name, record.version)
        first, last = start // CHUNK_BYTES, (end - 1) // CHUNK_BYTES + 1
        if self._is_checked(key, first, last):
            return True
        # Concurrent requests for the same page wait here, and then find its chunks already verified.
        lock = self._checking.setdefault(key, asyncio.Lock())
        try:
            async with lock:
                if self._is_checked(key, first, last):
                    return True
                checked = self._checked.get(key)
                if checked is None or checked.until < time.monotonic():
                    chunks = bytearray(-(-record.size // CHUNK_BYTES))
                    checked = self._checked[key] = _VerifiedChunks(chunks, time.monotonic() + _CHECKED_S)
                    self._checked.move_to_end(key)
                    if len(self._checked) > _CHECKED_FILES_MAX:
                        self._checked.popitem(last=False)
                missing = [chunk for chunk in range(first, last) if not checked.chunks[chunk]]
                if not await self._loop.run_in_executor(self._threads, self._check_now, record, missing):
                    return False
                for chunk in missing:
                    checked.chunks[chunk] = 1
                return True
        finally:
            if not lock.locked():
                self._checking.pop(key, None)

    def _is_checked(self, key: tuple[str, int], first: int, last: int) -> bool:
        checked = self._checked.get(key)
        if checked is None or checked.until < time.monotonic():
            return False
        return checked.chunks.count(1, first, last) == last - first

    def _check_now(self, record: Record, chunks: list[int]) -> bool:
        """Return True if these chunks of a page match their checksums. This blocks, so run it in a thread."""
        digests = self._reader.digest_list(record.name, record.version)
        return digests is not None and self._reader.check_chunks(record, digests, chunks)
