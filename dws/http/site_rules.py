"""The rules that sites bring along, as they are now.

What lives here: reading `_redirects` and `_headers` when their versions change. What must not:
what they mean (rules.py).

A request whose page is not simply there looks at them in the same moment as at the page. For the
others they are looked at again once a second, beside the requests: so a change of `_headers`
takes a second, or two. Not so its passwords: site_passwords.py.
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
    """By the prefix of each site. changed: called when answers that were made by the old rules are void."""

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
        """The pages that hold a site's rules."""
        return [f"{root}/_redirects", f"{root}/_headers"]

    def fresh(self, root: str) -> Rules | None:
        """Without waiting; None: they have to be looked at first."""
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
            # The next request will look for itself, and tell why they cannot be had.
            self._known.pop(root, None)

    async def located(self, root: str, lookup: Lookup) -> Rules:
        """As of a lookup of `names`."""
        pages = [lookup.pages.get(name) for name in self.names(root)]
        versions = tuple(page.version if page else 0 for page in pages)
        known = self._known.get(root)
        if known is None or known.versions != versions:
            known = self._known[root] = _Known(await read_rules(self._fetching, root, pages), versions, 0.0)
            self._changed()
        known.looked_at, known.is_looked_at = monotonic(), False
        return known.rules


async def read_rules(fetching: PageFetcher, root: str, pages: list[Page | None]) -> Rules:
    """pages: those of `SiteRules.names`; None for one that the site has not. Faults go to the log."""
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
