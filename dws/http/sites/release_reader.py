"""Loading and caching the metadata of deployed sites: release histories, file manifests and rules.

Cache entries are keyed by content hash, so they are never stale, and identical data is shared between
releases. Every method raises DwsError if a page is unavailable or cannot be decoded.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Final, TypeVar

from dws.client.download import Page
from dws.errors import OverBound, Unavailable
from dws.http.sites.lookup import LookupResult
from dws.http.sites.rules import NO_RULES, Rules
from dws.http.sites.rules_cache import read_rules
from dws.limits import KIB, MIB
from dws.releases import File, Release, SiteState, blob_name, read_manifest, read_part, read_state
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher

#: The LRU cache limit, measured in stored bytes. Decoded entries use several times as much memory.
CACHE_MAX_BYTES: Final = 24 * MIB
_PAGE_MAX_BYTES: Final = 4 * MIB
_PARTS_AT_ONCE: Final = 32

_Read = TypeVar("_Read")


class ReleaseReader:
    """A caching reader of deployed sites' manifests and rules. Use it only on the event loop's thread."""

    def __init__(self, lookups: LookupBatcher, fetching: PageFetcher) -> None:
        self._lookups = lookups
        self._fetching = fetching
        self._cache: OrderedDict[Hashable, tuple[Any, int]] = OrderedDict()
        self._cache_bytes = 0

    async def state(self, lookup: LookupResult, name: str) -> SiteState:
        page = lookup.pages[name]
        state: SiteState | None = self._get(page.digest)
        return state or self._put(page.digest, read_state(await self._fetch(lookup, page)), page.size)

    async def blob_of(self, site: str, release: Release, name: str) -> str | None:
        """Return the content-addressed storage name of a file in a site release, or None if absent."""
        path = name[len(site) :]
        manifest = await self._read(site, release.manifest, read_manifest)
        file = (await self._read(site, manifest.part_of(path), read_part)).get(path)
        return None if file is None else blob_name(site, file.digest)

    async def files_below(self, site: str, release: Release, prefix: str) -> dict[str, File]:
        """Return all files below `prefix` in one release of a site, keyed by their full page names."""
        parts = (await self._read(site, release.manifest, read_manifest)).parts
        folder, files = prefix[len(site) :], {}
        for start in range(0, len(parts), _PARTS_AT_ONCE):
            reads = [self._read(site, each, read_part) for each in parts[start : start + _PARTS_AT_ONCE]]
            for part in await asyncio.gather(*reads):
                files.update({site + path: file for path, file in part.items() if path.startswith(folder)})
        return files

    async def rules(self, root: str, pages: list[Page | None]) -> Rules:
        """Return the parsed rules for `pages`, which are a site's `_redirects` and `_headers` files."""
        if not any(pages):
            return NO_RULES
        key = tuple(page and page.digest for page in pages)
        rules: Rules | None = self._get(key)
        size_bytes = sum(min(page.size, _PAGE_MAX_BYTES) for page in pages if page)
        return rules or self._put(key, await read_rules(self._fetching, root, pages), size_bytes)

    async def locate(self, blobs: list[str]) -> LookupResult:
        lookup = (
            LookupResult.of(blobs, await self._lookups.locate_together(blobs))
            if blobs
            else LookupResult({}, {})
        )
        if not all(blob in lookup.pages for blob in blobs):
            # The blob is lost, or was removed after the state was read, in which case a retry succeeds.
            raise Unavailable("a file of this site's release is missing")
        return lookup

    async def _read(self, site: str, digest: bytes, read: Callable[[bytes], _Read]) -> _Read:
        cached: _Read | None = self._get(key := (site, digest, read))
        if cached is not None:
            return cached
        lookup = await self.locate([name := blob_name(site, digest)])
        data = await self._fetch(lookup, lookup.pages[name])
        return self._put(key, read(data), len(data))

    async def _fetch(self, lookup: LookupResult, page: Page) -> bytes:
        lookup.check_in_sync(page)
        if not page.holders:
            raise Unavailable("no live server has a copy of this site's release metadata")
        if page.size > _PAGE_MAX_BYTES:
            raise OverBound(f"this site's release metadata is too large (limit: {_PAGE_MAX_BYTES:,} bytes)")
        return await self._fetching.whole(page)

    def _get(self, key: Hashable) -> Any:
        if key not in self._cache:
            return None
        self._cache.move_to_end(key)
        return self._cache[key][0]

    def _put(self, key: Hashable, value: _Read, size_bytes: int) -> _Read:
        if key not in self._cache:
            self._cache[key] = value, size_bytes + KIB
            self._cache_bytes += size_bytes + KIB
        while self._cache_bytes > CACHE_MAX_BYTES:
            self._cache_bytes -= self._cache.popitem(last=False)[1][1]
        return value
