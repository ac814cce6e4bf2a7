"""A gateway's shortcut to small pages: reading them from the segment files of a web server of the same host.

With each small page, the server reports its extent, which is its position in those files. The gateway can
remember far more extents than bodies. An extent is only a hint: the bytes must match the page's digest, and
must be in the page cache. Otherwise the caller asks a web server, which also reports the current extent.

The gateway never opens the server's index, because a damaged index can crash its reader.
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3
from msgspec import Struct

from dws.client.download import Page
from dws.primitives.cache import Cache, Section
from dws.runtime.files.store_directory import SEGMENTS_NAME
from dws.stores.pages.segments import EXTENT_BYTES, SegmentReader, unpack_extent

_CLOSE_EVERY_S: Final = 1.0
#: A page is popular if it is read again within this time.
_POPULAR_S: Final = 1.0
#: The memory of a digest and its `_Extent`.
_ENTRY_BYTES: Final = 200


class LocalBody(NamedTuple):
    body: bytes
    is_popular: bool


class _Extent(Struct, gc=False):
    server: int
    segment: int
    offset: int
    read_at: float = -inf


class LocalSegments:
    """The known extents, by digest. Use it only on the event loop's thread.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, cache: Cache, data_directory: Callable[[int], Path | None]) -> None:
        self._data_directory = data_directory
        self._extents: Section[bytes, _Extent] = Section(cache)
        self._readers: dict[int, SegmentReader] = {}
        self._close_at = 0.0

    def has_server(self, server: int) -> bool:
        return self._data_directory(server) is not None

    def learn(self, server: int, digest: bytes, extent: bytes) -> None:
        """Remember where a web server has just read the content with this digest."""
        if len(extent) != EXTENT_BYTES or (data := self._data_directory(server)) is None:
            return
        if server not in self._readers:
            self._readers[server] = SegmentReader(data / SEGMENTS_NAME)
        segment, offset, _ = unpack_extent(extent)
        with suppress(OSError):  # compaction has deleted the segment, or no descriptor is free
            # The server has the file open now, so opening it needs no disk.
            self._readers[server].keep_open(segment)
            self._extents.put(digest, _Extent(server, segment, offset), _ENTRY_BYTES)

    def read(self, page: Page, now: float) -> LocalBody | None:
        """Return a page's verified content, or None if a web server must be asked for it."""
        extent = self._extents.get(page.digest)
        if extent is None or (reader := self._readers.get(extent.server)) is None:
            return None
        try:
            body = reader.read_cached(extent.segment, extent.offset, page.size)
        except OSError:
            return None  # the web server reports the problem when it is asked for the page
        if body is None or blake3(body).digest() != page.digest:
            return None
        is_popular, extent.read_at = now - extent.read_at < _POPULAR_S, now
        return LocalBody(body, is_popular)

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
