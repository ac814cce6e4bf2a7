"""A cache of each site's parsed `_redirects` and `_headers`, reloaded when their versions change.

Requests that go through the full handler look up these files together with the page. For cached responses
they are refreshed once a second in the background, so a change to `_headers` takes one or two seconds to
apply. Passwords have their own cache, without this delay.
"""

import logging
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any, Final

from msgspec import Struct

from dws.client.download import Page
from dws.errors import DwsError, Unavailable
from dws.http.sites.lookup import LookupResult
from dws.http.sites.password_cache import PasswordCache
from dws.http.sites.rules import FILE_MAX_BYTES, Rules, too_large
from dws.sdk.transport.page_fetcher import PageFetcher

_log = logging.getLogger("dws.http.site")

_REFRESH_S: Final = 1.0
_AGE_MAX_S: Final = 2.0
_LOGGED_ERRORS_MAX: Final = 20


class _CachedRules(Struct):
    rules: Rules
    versions: tuple[int, ...]
    checked_at: float
    is_refreshing: bool = False


class RulesCache:
    """A cache of each site's `_redirects` and `_headers` rules. It calls `changed` after it reloads any."""

    def __init__(
        self,
        passwords: PasswordCache,
        fetching: PageFetcher,
        begin_task: Callable[[Coroutine[Any, Any, None]], None],
        changed: Callable[[], None],
    ) -> None:
        self._passwords = passwords
        self._fetching = fetching
        self._begin_task = begin_task
        self._changed = changed
        self._cache: dict[str, _CachedRules] = {}

    @staticmethod
    def names(root: str) -> list[str]:
        """Return the page names of a site's `_redirects` and `_headers` files."""
        return [f"{root}/_redirects", f"{root}/_headers"]

    def fresh(self, root: str) -> Rules | None:
        """Return a site's cached redirect and header rules without waiting, or None if absent or too old."""
        cached = self._cache.get(root)
        if cached is None:
            return None
        age_s = monotonic() - cached.checked_at
        if age_s > _REFRESH_S and not cached.is_refreshing:
            cached.is_refreshing = True
            self._begin_task(self._refresh(root))
        return cached.rules if age_s <= _AGE_MAX_S else None

    def are_current(self, root: str, rules: Rules) -> bool:
        cached = self._cache.get(root)
        return cached is not None and cached.rules is rules

    async def _refresh(self, root: str) -> None:
        try:
            await self.located(root, await self._passwords.locate(self.names(root)))
        except DwsError:
            # The next request repeats the lookup and reports the error.
            self._cache.pop(root, None)

    async def located(self, root: str, lookup: LookupResult) -> Rules:
        """Return a site's redirect and header rules, reloading them if `lookup` found other file versions."""
        # The lookup must have included both file names, or the files count as deleted.
        pages = [lookup.pages.get(name) for name in self.names(root)]
        versions = tuple(page.version if page else 0 for page in pages)
        cached = self._cache.get(root)
        if cached is None or cached.versions != versions:
            cached = self._cache[root] = _CachedRules(
                await read_rules(self._fetching, root, pages), versions, 0.0
            )
            self._changed()
        cached.checked_at, cached.is_refreshing = monotonic(), False
        return cached.rules


async def read_rules(fetching: PageFetcher, root: str, pages: list[Page | None]) -> Rules:
    """Fetch and parse a site's `_redirects` and `_headers` pages (None if absent), and log their errors."""
    files = zip(RulesCache.names(root), pages, strict=True)
    rules = Rules.parse(*[await _text(fetching, name, page) for name, page in files])
    for error in rules.errors[:_LOGGED_ERRORS_MAX]:
        _log.warning("%s%s", root, error)
    return rules


async def _text(fetching: PageFetcher, name: str, page: Page | None) -> bytes:
    if page is None:
        return b""
    if not page.holders:
        raise Unavailable(f"no live server holds {name}")
    if page.size > FILE_MAX_BYTES:
        _log.warning("%s", too_large(name, page.size))
        return b""
    return await fetching.whole(page)
