"""Reading pages from the local web server's store, with their digests verified before they are sent.

Small pages are verified whole, in a thread unless they are in the page cache. A large page is sent from its
files, in the same way as by a gateway.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import lmdb
from blake3 import blake3

from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Record
from dws.protocol.names import format_version
from dws.stores.pages.page_reader import PageReader
from dws.tenancy.history import folder_of
from dws.web.base.transfers.fair_threads import FairThreads
from dws.web.base.transfers.local_files import LocalCopy

_log = logging.getLogger("dws.http.endpoint")

_THREADS: Final = 16


class LocalStore:
    """A checksum-verifying reader of the pages on this web server's disk. Event loop thread only.

    It calls `damaged` with the name and version of each corrupt page that it finds.
    """

    def __init__(self, reader: PageReader, damaged: Callable[[str, int], None]) -> None:
        self._reader = reader
        self._damaged = damaged
        self._threads = FairThreads(_THREADS, "dws-read")

    def close(self) -> None:
        self._threads.close()

    def record(self, name: str, version: int) -> Record | None:
        """Return the metadata of a page version, or None if it is not on this disk or cannot be read."""
        try:
            return self._reader.record(name, version)
        except (OSError, lmdb.Error) as error:
            _log.error("cannot read %r: %s", name[:200], error)
            return None

    async def body(self, record: Record) -> bytes | None:
        """Return a whole page of up to GET_MAX_BYTES, or None if it is missing or corrupt on this disk."""
        body = self._read(record, is_cached_only=True) if record.size <= CHUNK_BYTES else None
        if body is None:
            body = await self._threads.run(folder_of(record.name), self._read, record)
        if body is None:
            self._tell_damaged(record)
        return body

    def copy_of(self, record: Record) -> LocalCopy | None:
        """Return what a download needs to send a large page from its files, or None if it is not here."""
        try:
            digests = self._reader.digest_list(record.name, record.version)
        except lmdb.Error as error:
            _log.error("cannot read %r: %s", record.name[:200], error)
            return None
        if digests is None:
            return None
        return LocalCopy(self._reader.path_of(record), digests, partial(self._tell_damaged, record))

    def _read(self, record: Record, *, is_cached_only: bool = False) -> bytes | None:
        """Read and verify a whole page synchronously. Return None, silently, if it is missing or corrupt."""
        try:
            if is_cached_only:
                body = self._reader.read_cached(record.name, record.version, 0, record.size)
            else:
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
