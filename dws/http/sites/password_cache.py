"""A cache of the sites' current Basic-Auth rules, which come from their `_headers` files.

The `_headers` files in a page's ancestor folders are looked up in the same balancer request as the page, so a
page is never newer than its passwords. While one of them is unknown or unreadable, the page is not public.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Any, Final

from dws.client.download import Page
from dws.errors import Unavailable, Unreachable
from dws.http.auth.basic_auth import (
    NO_PASSWORDS,
    AuthFiles,
    Passwords,
    auth_rule_for,
    headers_files_for,
    names_above,
    states_above,
)
from dws.http.content.urls import HEADERS
from dws.http.sites.lookup import LookupResult
from dws.http.sites.rules import FILE_MAX_BYTES, Rules, too_large
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher

#: Limits for cached file names (most of which do not exist) and for parsed files.
_SEEN_MAX: Final = 32_768
_READ_MAX: Final = 1_024
#: How long passwords are trusted for requests that look up no page: version URLs, and stale reads.
_RECENT_S: Final = 1.5
_UNREADABLE: Final = Passwords.closed(f"{HEADERS} cannot be read now")


class PasswordCache:
    """The password rules of all sites, by `_headers` file. Use it only on the event loop's thread."""

    def __init__(self, lookups: LookupBatcher, fetching: PageFetcher) -> None:
        self._lookups = lookups
        self._fetching = fetching
        self._seen: dict[str, Passwords] = {}
        self._versions: dict[str, int] = {}
        self._read: dict[str, tuple[int, Passwords]] = {}
        self._checked_at: dict[str, float] = {}

    def learn(self, files: Sequence[str], found: Sequence[Any]) -> None:
        """Record the versions that the balancer reported for files that set passwords or list releases."""
        if len(self._seen) > _SEEN_MAX:
            self._seen.clear()
            self._versions.clear()
            self._checked_at.clear()
            self._lookups.forget_remembered()
        now = monotonic()
        for file, each in zip(files, found, strict=True):
            version = 0 if each is None else each[0]
            if self._versions.get(file, 0) not in (0, version):
                # A stale page may have been removed with its password, and must not outlive it here.
                self._lookups.forget_remembered()
            self._versions[file], self._checked_at[file] = version, now
            self._seen[file] = NO_PASSWORDS if each is None else self._known(file, version)

    def is_open(self, name: str, files: Sequence[str]) -> bool:
        """Return True if a page is known to have no password and to be outside every deployed site."""
        seen = self._seen
        for file in files:
            if seen.get(file) is not NO_PASSWORDS:
                is_known = all(each in seen for each in files)
                return is_known and not self.is_locked(name) and not self.has_releases(name)
        return True

    def are_recent(self, files: Sequence[str]) -> bool:
        """Return True if a page's password files (from `names_above`) were looked up very recently."""
        # The nearest file is never looked up without the ones above it.
        return monotonic() - self._checked_at.get(files[0], 0.0) < _RECENT_S

    def is_recently_open(self, name: str) -> bool:
        files = names_above(name)
        return self.are_recent(files) and self.is_open(name, files)

    def is_locked(self, name: str) -> bool:
        """Return True if a password protects the page, according to the cached `_headers` files."""
        return auth_rule_for(name, self._seen) is not None

    def has_releases(self, name: str) -> bool:
        """Return True if cached lookups show that the page is in a site managed by `dws deploy`."""
        return any(map(self._versions.get, states_above(name)))

    def cached_auth(self, name: str) -> AuthFiles:
        return {file: self._seen.get(file, _UNREADABLE) for file in headers_files_for(name)}

    async def locate(self, names: list[str]) -> LookupResult:
        """Ask the balancer for these pages and the files that set their passwords and releases.

        Raises DwsError if the lookup fails or a `_headers` file cannot be read.
        """
        above = list(dict.fromkeys(each for name in names for each in names_above(name)))
        requested = names + [each for each in above if each not in names]
        located = await self._lookups.locate_together(requested)
        self.learn(above, [located.pages[requested.index(each)] for each in above])
        lookup = LookupResult.of(requested, located)
        files = (each for each in above if each.endswith(HEADERS))
        lookup.auth = {file: await self.read(lookup.pages.get(file)) for file in files}
        return lookup

    async def auth(self, name: str) -> AuthFiles:
        """Look up only the password rules for a page. If the balancer is unreachable, use cached rules."""
        files = headers_files_for(name)
        try:
            auth = (await self.locate(list(files))).auth
        except Unreachable:
            auth = self.cached_auth(name)
            if _UNREADABLE in auth.values():
                raise
            self._checked_at[files[0]] = monotonic()
        return auth

    def _known(self, file: str, version: int) -> Passwords:
        read = self._read.get(file)
        return read[1] if read is not None and read[0] == version else _UNREADABLE

    async def read(self, page: Page | None) -> Passwords:
        """Return the password rules of a `_headers` page, fetching it if necessary. Raises DwsError."""
        if page is None:
            return NO_PASSWORDS
        file = page.name
        if (passwords := self._known(file, page.version)) is not _UNREADABLE:
            return passwords
        if page.size > FILE_MAX_BYTES:
            passwords = Passwords.closed(too_large(HEADERS, page.size))
        elif not page.holders:
            raise Unavailable(f"no live server holds {file}")
        else:
            passwords = Rules.parse(headers=await self._fetching.whole(page)).passwords
        if len(self._read) >= _READ_MAX:
            del self._read[next(iter(self._read))]
        self._read[file] = page.version, passwords
        # Another lookup may have found a newer version in the meantime.
        if self._versions.get(file) == page.version:
            self._seen[file] = passwords
        return passwords
