"""The readable files of the fsspec file system, which can be pickled and can use fsspec's block cache.

Neither a pickled copy nor a cached block ever makes a file return data of another version.
"""

import errno
from collections.abc import Callable
from typing import Self, SupportsIndex

from fsspec.caching import MMapCache

from dws.apps.cluster import shared_client
from dws.client.download import Page
from dws.filesystem.os_errors import os_error
from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.client import calls_of
from dws.sdk.page_reader import OpenPage, RawPage
from patterns.pieces import Chunk

#: The arguments of `shared_client`.
_Settings = tuple[str | None, str | None, str | None, float, float, str | None]


def stale_cache_error(name: str, reason: str) -> OSError:
    return os_error(errno.ESTALE, name, f"{reason}; call clear_cache() on the caching file system")


class _CacheableRawPage(RawPage):
    """An unbuffered page that keeps its chunks in a block cache, once it is given one.

    The cache's own fetch method is not used, because it would read each block from the newest version.
    """

    cache: MMapCache | None = None

    def use_cache(self, cache: MMapCache) -> None:
        # fsspec keeps old blocks when a file changes, so a second file records which content they hold.
        digest = self.page.digest.hex()
        with open(f"{cache.location}.dws-digest", "a+", encoding="ascii") as marker:
            if marker.tell() == 0:
                marker.write(digest)
            marker.seek(0)
            if marker.read(len(digest)) != digest:
                self.close()
                raise stale_cache_error(self.page.name, "the block cache holds another version of the file")
        self.cache = cache
        for offset, chunk in self._chunks.items():
            self._keep(offset, chunk)

    def _fetch(self, offset: int, wanted_end: int) -> Chunk:
        if self.cache is not None and offset // CHUNK_BYTES in self.cache.blocks:
            return bytes(self.cache.cache[offset : offset + CHUNK_BYTES])
        chunk = super()._fetch(offset, wanted_end)
        self._keep(offset, chunk)
        return chunk

    def _keep(self, offset: int, chunk: Chunk) -> None:
        if self.cache is not None:
            self.cache.cache[offset : offset + len(chunk)] = chunk
            self.cache.blocks.add(offset // CHUNK_BYTES)


class PageFile(OpenPage):
    """An open page of the file system. A pickled copy has the same version and position.

    The copy contacts the cluster only when it is read, because an error while a task is unpickled makes a
    process pool hang.
    """

    _raw_type = _CacheableRawPage
    _raw: _CacheableRawPage
    blocksize = CHUNK_BYTES

    def __init__(self, settings: _Settings, page: str | Page, version: int = 0) -> None:
        client = shared_client(*settings)
        super().__init__(lambda: calls_of(client), page, version)
        self._settings, self._version = settings, version

    def __reduce_ex__(self, _protocol: SupportsIndex) -> tuple[Callable[..., Self], tuple[object, ...], int]:
        return type(self), (self._settings, self.page, self._version), self.tell()

    def __setstate__(self, position: int) -> None:
        self.seek(position)

    def __dask_tokenize__(self) -> tuple[str, bytes, int]:
        """Identify the file for dask, regardless of the servers that it is read from."""
        return self.page.name, self.page.digest, self.tell()

    # fsspec's block cache uses the remaining members.

    @property
    def path(self) -> str:
        return self.page.name

    @property
    def cache(self) -> MMapCache | None:
        return self._raw.cache

    @cache.setter
    def cache(self, cache: MMapCache) -> None:
        self._raw.use_cache(cache)

    @property
    def closed(self) -> bool:
        return self._raw.closed

    @closed.setter
    def closed(self, is_closed: bool) -> None:
        if is_closed:
            self._raw.close()

    def _fetch_range(self, start: int, end: int) -> bytes:
        position = self.tell()
        try:
            self.seek(start)
            return self.read(end - start)
        finally:
            self.seek(position)
