"""Applies a site's `_headers` file to the responses of a proxy.

A rule that names the proxy's prefix, or a path below it, replaces the upstream's header. A wider rule such as
`/*` was written for pages, so it only adds missing headers, and none that allow caching or describe the body.
"""

import re
from typing import Final, NamedTuple

from dws.access.site_rules import NO_RULES, Rules
from dws.web.base.content.conditional import CACHE_HEADERS, add_vary, fallback_headers
from dws.web.server.headers import Headers

#: `! Set-Cookie` turns the release cookie off, and must not end the upstream's sessions.
_UNREMOVABLE: Final = (*CACHE_HEADERS, "set-cookie", "content-encoding")
_NOT_SHARED: Final = re.compile("private|no-store|no-cache", re.IGNORECASE)


class HeaderRules(NamedTuple):
    """The changes to the responses for one path. `is_private` is True if dws itself protects the path."""

    defaults: dict[str, str]
    overrides: dict[str, str]
    removed: frozenset[str]
    is_private: bool

    def apply(self, status: int, headers: Headers) -> Headers:
        """Return the headers of an upstream's response after the changes."""
        headers = [(name.lower(), value) for name, value in headers if name.lower() not in self.removed]
        present = dict(headers)
        added = {name: it for name, it in self.defaults.items() if name not in present or name == "vary"}
        for name, value in self.overrides.items():
            allows_caching = name.endswith(CACHE_HEADERS) and "no-store" not in value.lower()
            if not (allows_caching and (self.is_private or status >= 400 or _is_personal(headers))):
                added[name] = value
        if vary := added.pop("vary", ""):
            headers = add_vary(vary, headers)
        return [*(it for it in headers if it[0] not in added), *added.items()]


def header_rules(rules: Rules, path: str, prefix: str, is_private: bool) -> HeaderRules | None:
    """Return the changes for a URL path that the app at `prefix` answers, or None if there are none."""
    if rules is NO_RULES:
        return None
    block = rules.block_for(path)
    values = list(block.values.items())
    removed = frozenset(name for name in block.removed if not name.endswith(_UNREMOVABLE))
    if not (values or removed):
        return None
    own = rules.block_for(path, prefix).values
    overrides = {name: own[name] for name, _ in values if name in own and name != "content-encoding"}
    return HeaderRules(dict(fallback_headers(values, [], is_html=True)), overrides, removed, is_private)


def _is_personal(headers: Headers) -> bool:
    return any(
        name == "set-cookie" or (name.endswith(CACHE_HEADERS) and _NOT_SHARED.search(value))
        for name, value in headers
    )
