"""Applies a site's `_headers` file to the responses of a proxy, and a domain's rules to every response.

In the file, a rule that names the proxy's prefix, or a path below it, replaces the upstream's header. A wider
rule such as `/*` was written for pages, so it only adds missing headers, and none that allow caching or
describe the body.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from dws.access.site_rules import NO_RULES, Rules
from dws.protocol.limits import KIB
from dws.tenancy.records import Rule
from dws.web.base.content.conditional import CACHE_HEADERS, add_vary, fallback_headers, private_headers
from dws.web.proxy.request_head import HeaderChanges, changed_headers
from dws.web.server.headers import Headers

#: `! Set-Cookie` turns the release cookie off, and must not end the upstream's sessions.
_UNREMOVABLE: Final = (*CACHE_HEADERS, "set-cookie", "content-encoding")
_NOT_SHARED: Final = re.compile("private|no-store|no-cache", re.IGNORECASE)
#: A rule must not make an error page cacheable, misdescribe its body, or disable a login.
_OWN_NAMES: Final = (*CACHE_HEADERS, "content-type", "content-encoding", "disposition", "www-authenticate")
#: A rule adds its value to these headers, because a response may depend on the existing ones.
_ADDED_TO: Final = ("set-cookie", "vary")
REMEMBERED_BYTES: Final = 3 * KIB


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


def for_error_page(changes: HeaderChanges) -> HeaderChanges:
    """Return those changes of a response's headers that also apply to an error page."""
    return {name: value for name, value in changes.items() if not name.endswith(_OWN_NAMES)}


class DomainHeaders:
    """The changes that a domain's rules make to the headers of one route. Of two rules, the later one wins.

    Args:
        vary: The request headers that the route depends on.
        is_fixed: True if a rule has also written the response, so that even an error gets all changes.
    """

    def __init__(self, rules: Iterable[Rule], vary: Sequence[str], is_private: bool, is_fixed: bool) -> None:
        self.request: dict[str, str | None] = {}
        self._response: dict[str, str | None] = {}
        for rule in rules:
            self.request |= dict.fromkeys(rule.remove_request_headers) | rule.request_headers
            self._response |= dict.fromkeys(rule.remove_response_headers) | rule.response_headers
        texts = (it for changes in (self.request, self._response) for it in changes.values() if it)
        self.has_placeholders = any("{" in it for it in texts)
        # Many shared caches ignore Vary, so they must not store what depends on the visitor at all.
        is_personal = any("{client_ip}" in it for it in self._response.values() if it)
        self._is_private = is_private or is_personal or bool(vary)
        self._vary, self._is_fixed = ", ".join(vary), is_fixed
        self._last: tuple[bytes, Mapping[str, str], bytes] = (b"", {}, b"")

    def amended(self, values: Mapping[str, str], status: int, lines: bytes) -> bytes:
        """Return a serialized head after the changes. `values` are those of the placeholders."""
        if (lines, values) == self._last[:2]:
            return self._last[2]
        start, *rest = lines.decode("latin-1").split("\r\n")[:-1]
        fields = [it.split(": ", 1) for it in rest]
        spelled = {name.lower(): name for name, _ in fields}
        headers = self._changed(values, status, [(name.lower(), value) for name, value in fields])
        text = "".join(f"{spelled.get(name, name)}: {value}\r\n" for name, value in headers)
        head = f"{start}\r\n{text}".encode("latin-1")
        if len(head) + len(lines) <= REMEMBERED_BYTES:
            self._last = lines, values, head  # a page has the same head for every request
        return head

    def _changed(self, values: Mapping[str, str], status: int, headers: Headers) -> Headers:
        changes = filled(self._response, values)
        if status >= 400 and not self._is_fixed:
            changes = for_error_page(changes)
        kept = [it for it in headers if it[0] in _ADDED_TO and changes.get(it[0])]
        # A release's cookie must not reach other visitors through a cache, whatever a rule allows.
        sets_cookie = any(name == "set-cookie" for name, _ in headers) and "cache-control" in changes
        headers = kept + changed_headers(headers, changes)
        if self._vary:
            headers = add_vary(self._vary, headers)
        return private_headers(headers) if self._is_private or sets_cookie else headers


def filled(changes: HeaderChanges, values: Mapping[str, str]) -> HeaderChanges:
    """Return changes of headers with the values of their placeholders."""
    for placeholder, value in values.items():
        changes = {name: it and it.replace(placeholder, value) for name, it in changes.items()}
    return changes


def _is_personal(headers: Headers) -> bool:
    return any(
        name == "set-cookie" or (name.endswith(CACHE_HEADERS) and _NOT_SHARED.search(value))
        for name, value in headers
    )
