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
from dws.http.rules import FILE_MAX_BYTES, Rules, too_large
from dws.http.site_passwords import SitePasswords
from dws.nodes.fetching import Fetching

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
        fetching: Fetching,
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
            names = self.names(root)
            located, _ = await self._passwords.locate(names)
            await self.located(root, located.pages[: len(names)])
        except DwsError:
            # The next request will look for itself, and tell why they cannot be had.
            self._known.pop(root, None)

    async def located(self, root: str, found: list[Any]) -> Rules:
        """As of a lookup of `names`; None there is a file that the site has not."""
        versions = tuple(each[0] if each else 0 for each in found)
        known = self._known.get(root)
        if known is None or known.versions != versions:
            texts = [await self._text(name, each) for name, each in zip(self.names(root), found, strict=True)]
            rules = Rules.parse(*texts)
            for fault in rules.faults[:_FAULTS_TOLD]:
                _log.warning("%s%s", root, fault)
            known = self._known[root] = _Known(rules, versions, 0.0)
            self._changed()
        known.looked_at, known.is_looked_at = monotonic(), False
        return known.rules

    async def _text(self, name: str, found: Any) -> bytes:
        if found is None:
            return b""
        if not found[4]:
            raise Unavailable(f"no live server holds {name}")
        if found[1] > FILE_MAX_BYTES:
            _log.warning("%s", too_large(name, found[1]))
            return b""
        return await self._fetching.whole(Page(name, *found))
