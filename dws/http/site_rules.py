"""A cache of each site's parsed `_redirects` and `_headers`, reloaded when their versions change.

Requests that miss the fast path look up these files together with the page. For other requests they are
refreshed once a second in the background, so a change to `_headers` takes one or two seconds to apply.
Passwords have their own cache, without this delay.
"""

import logging
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any, Final

from msgspec import Struct

from dws.client.download import Page
from dws.errors import DwsError, Unavailable
from dws.http.lookup import Lookup
from dws.http.rules import FILE_MAX_BYTES, Rules, too_large
from dws.http.site_passwords import SitePasswords
from dws.nodes.fetching import PageFetcher

_log = logging.getLogger("dws.http.site")

_AGE_S: Final = 1.0
_AGE_MAX_S: Final = 2.0
_FAULTS_TOLD: Final = 20


class _Known(Struct):
    rules: Rules
    versions: tuple[int, ...]
    looked_at: float
    is_looked_at: bool = False


class SiteRules:
    """The rules of each site, by prefix. It calls `changed` when cached responses must be invalidated."""

    def __init__(
        self,
        passwords: SitePasswords,
        fetching: PageFetcher,
        begin_task: Callable[[Coroutine[Any, Any, None]], None],
        changed: Callable[[], None],
    ) -> None:
        self._passwords = passwords
        self._fetching = fetching
        self._begin_task = begin_task
        self._changed = changed
        self._known: dict[str, _Known] = {}

    @staticmethod
    def names(root: str) -> list[str]:
        """Return the page names of a site's rules files."""
        return [f"{root}/_redirects", f"{root}/_headers"]

    def fresh(self, root: str) -> Rules | None:
        """Return a site's cached rules without waiting, or None if they are missing or too old."""
        known = self._known.get(root)
        if known is None:
            return None
        age_s = monotonic() - known.looked_at
        if age_s > _AGE_S and not known.is_looked_at:
            known.is_looked_at = True
            self._begin_task(self._look(root))
        return known.rules if age_s <= _AGE_MAX_S else None

    def are_current(self, root: str, rules: Rules) -> bool:
        known = self._known.get(root)
        return known is not None and known.rules is rules

    async def _look(self, root: str) -> None:
        try:
            await self.located(root, await self._passwords.locate(self.names(root)))
        except DwsError:
            # The next request repeats the lookup and reports the error.
            self._known.pop(root, None)

    async def located(self, root: str, lookup: Lookup) -> Rules:
        """Return a site's rules according to `lookup`, which must include the names of its rules files."""
        pages = [lookup.pages.get(name) for name in self.names(root)]
        versions = tuple(page.version if page else 0 for page in pages)
        known = self._known.get(root)
        if known is None or known.versions != versions:
            known = self._known[root] = _Known(await read_rules(self._fetching, root, pages), versions, 0.0)
            self._changed()
        known.looked_at, known.is_looked_at = monotonic(), False
        return known.rules


async def read_rules(fetching: PageFetcher, root: str, pages: list[Page | None]) -> Rules:
    """Fetch and parse a site's `_redirects` and `_headers` pages (None if absent), and log their errors."""
    files = zip(SiteRules.names(root), pages, strict=True)
    rules = Rules.parse(*[await _text(fetching, name, page) for name, page in files])
    for fault in rules.faults[:_FAULTS_TOLD]:
        _log.warning("%s%s", root, fault)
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
