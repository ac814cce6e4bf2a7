"""A gateway's shortcut to small pages: reading them from the segment files of a web server of the same host.

With each small page, the server reports its extent, which is its position in those files. The gateway can
remember far more extents than bodies. An extent is only a hint: the bytes must match the page's digest, and
must be in the page cache. Otherwise the caller asks a web server, which also reports the current extent.

The gateway never opens the server's index, because a damaged index can crash its reader.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from blake3 import blake3

from dws.client.download import Page
from dws.primitives.cache import Cache, Section
from dws.stores.pages.segments import EXTENT_BYTES, SegmentReader, unpack_extent
from dws.stores.store_directory import SEGMENTS_NAME

_CLOSE_EVERY_S: Final = 1.0
_DIGEST_BYTES: Final = 32


class LocalSegments:
    """The known extents, by digest. Use it only on the event loop's thread.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, cache: Cache, data_directory: Callable[[int], Path | None]) -> None:
        self._data_directory = data_directory
        self._extents: Section[bytes, tuple[int, bytes]] = Section(cache)
        self._readers: dict[int, SegmentReader] = {}
        self._close_at = 0.0

    def learn(self, server: int, digest: bytes, extent: bytes) -> None:
        """Remember where a web server has just read the content with this digest."""
        if len(extent) != EXTENT_BYTES or (data := self._data_directory(server)) is None:
            return
        if server not in self._readers:
            self._readers[server] = SegmentReader(data / SEGMENTS_NAME)
        with suppress(OSError):  # compaction has deleted the segment, or no descriptor is free
            # The server has the file open now, so opening it needs no disk.
            self._readers[server].keep_open(unpack_extent(extent)[0])
            self._extents.put(digest, (server, extent), _DIGEST_BYTES + EXTENT_BYTES)

    def read(self, page: Page) -> bytes | None:
        """Return a page's verified content, or None if a web server must be asked for it."""
        server, extent = self._extents.get(page.digest) or (0, b"")
        if not extent or (reader := self._readers.get(server)) is None:
            return None
        with suppress(OSError):  # the web server reports the problem when it is asked for the page
            body = reader.read_cached(*unpack_extent(extent)[:2], page.size)
            if body is not None and blake3(body).digest() == page.digest:
                return body
        return None

    def tick(self, now: float) -> None:
        """Close the files that were deleted, or whose server has stopped, so that they release their disk."""
        if now < self._close_at:
            return
        self._close_at = now + _CLOSE_EVERY_S
        for server, reader in list(self._readers.items()):
            if self._data_directory(server) == reader.directory.parent:
                with suppress(OSError):  # the disk has failed, which its server reports
                    reader.close_deleted()
            else:
                self._readers.pop(server).close()

    def close(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()
