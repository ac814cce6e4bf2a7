"""Reads small pages from the index and the segment files of the web servers on this host.

The index is only a hint: the bytes must match the page's digest. No read waits for the disk. After any
problem, the caller asks a web server instead, which can fail over, and gets a corrupt page repaired.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Final

from blake3 import blake3

from dws.client.lookup import LocatedPage
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.runtime.files.store_directory import SEGMENTS_NAME, STORE_NAME
from dws.stores.lmdb_snapshot import Unreadable, WatchedLmdb
from dws.stores.pages.page_tables import place_key
from dws.stores.pages.segments import EXTENT_BYTES, SegmentReader, unpack_extent

_log = logging.getLogger("dws.gateway")

_CLOSE_EVERY_S: Final = 1.0


class _Store:
    """The open files of one web server."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.segments = SegmentReader(data / SEGMENTS_NAME)
        self._index = WatchedLmdb(lambda: data / STORE_NAME)
        self._opening: Thread | None = None

    def read(self, page: LocatedPage) -> bytes | None:
        """Return a page's verified content if it is in memory. Raises OSError or Unreadable."""
        if (body := self._read_at_place(page)) is None:
            place = self._index.snapshot(b"places").get(place_key(page.name, page.version)) or b""
            page.place = place[:EXTENT_BYTES]
            body = self._read_at_place(page)
        return body

    def close(self) -> None:
        self._index.close()
        self.segments.close()

    def _read_at_place(self, page: LocatedPage) -> bytes | None:
        if len(page.place) < EXTENT_BYTES:
            return None
        segment, offset, _ = unpack_extent(page.place)
        if not (self.segments.is_open(segment) or (self._opening and self._opening.is_alive())):
            # Opening a file can wait for the disk.
            self._opening = Thread(target=self._open, args=(segment,), name="dws-segment", daemon=True)
            self._opening.start()
        body = self.segments.read_cached(segment, offset, page.size)
        return body if body is not None and blake3(body).digest() == page.digest else None

    def _open(self, segment: int) -> None:
        try:
            self.segments.keep_open(segment)
        except OSError as error:  # compaction has deleted the segment, or no descriptor is free
            _log.debug("cannot open a segment of this host: %s", error)


class LocalSegments:
    """A reader of this host's small pages. Use it only on the event loop's thread.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, data_directory: Callable[[int], Path | None]) -> None:
        self._data_directory = data_directory
        self._stores: dict[int, _Store] = {}
        self._close_at = 0.0

    def read(self, page: LocatedPage) -> bytes | None:
        """Return a page's verified content, or None if a web server must be asked for it.

        The server whose copy was read becomes the page's first holder, to which its visits are reported.
        """
        for server in page.holders if page.size <= INLINE_MAX_BYTES else ():
            if (store := self._stores.get(server)) is None:
                if (data := self._data_directory(server)) is None:
                    continue
                store = self._stores[server] = _Store(data)
            try:
                body = store.read(page)
            except (OSError, Unreadable):
                continue
            if body is not None:
                if server != page.holders[0]:
                    page.holders = [server, *(it for it in page.holders if it != server)]
                return body
        return None

    def tick(self, now: float) -> None:
        """Close the files that were deleted, or whose server has stopped, so that they release their disk."""
        if now < self._close_at:
            return
        self._close_at = now + _CLOSE_EVERY_S
        for server, store in list(self._stores.items()):
            if self._data_directory(server) == store.data:
                with suppress(OSError):  # the disk has failed, which its server reports
                    store.segments.close_deleted()
            else:
                self._stores.pop(server).close()

    def close(self) -> None:
        while self._stores:
            self._stores.popitem()[1].close()
