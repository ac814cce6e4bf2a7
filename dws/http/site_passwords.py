"""The passwords that sites bring along, as they are now.

Guarantees: the files above a page are looked up in the same Locate as the page, so no page is newer than the
passwords that it is judged by. While one of them is unknown or cannot be read, the page is not open. What
they mean is left to passwords.py.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Any, Final

from dws.client.download import Page
from dws.errors import Unavailable, Unreachable
from dws.http.lookup import Lookup
from dws.http.passwords import NO_PASSWORDS, Guard, Passwords, files_above, lock_of, names_above, states_above
from dws.http.rules import FILE_MAX_BYTES, Rules, too_large
from dws.http.urls import HEADERS
from dws.nodes.fetching import PageFetcher
from dws.nodes.lookups import LookupBatcher

#: Names that are remembered, most of them of files that there are not; and files that were read.
_SEEN_MAX: Final = 32_768
_READ_MAX: Final = 1_024
#: How long passwords are trusted for requests that look up no page: version URLs, and stale reads.
_RECENT_S: Final = 1.5
_UNREAD: Final = Passwords.closed(f"{HEADERS} cannot be read now")


class SitePasswords:
    """Belongs to the loop's thread."""

    def __init__(self, lookups: LookupBatcher, fetching: PageFetcher) -> None:
        self._lookups = lookups
        self._fetching = fetching
        self._seen: dict[str, Passwords] = {}
        self._versions: dict[str, int] = {}
        self._read: dict[str, tuple[int, Passwords]] = {}
        self._asked_at: dict[str, float] = {}

    def learn(self, files: Sequence[str], found: Sequence[Any]) -> None:
        """What a lookup has said of these files."""
        if len(self._seen) > _SEEN_MAX:
            self._seen.clear()
            self._versions.clear()
            self._asked_at.clear()
            self._lookups.forget_remembered()
        now = monotonic()
        for file, each in zip(files, found, strict=True):
            version = 0 if each is None else each[0]
            if self._versions.get(file, 0) not in (0, version):
                # A stale page may have been removed with its password, and must not outlive it here.
                self._lookups.forget_remembered()
            self._versions[file], self._asked_at[file] = version, now
            self._seen[file] = NO_PASSWORDS if each is None else self._known(file, version)

    def is_open(self, name: str, files: Sequence[str]) -> bool:
        """Whether surely no password or release has a say, as of the last lookup. files: `names_above`."""
        seen = self._seen
        for file in files:
            if seen.get(file) is not NO_PASSWORDS:
                is_known = all(each in seen for each in files)
                return is_known and not self.is_locked(name) and not self.has_releases(name)
        return True

    def are_recent(self, files: Sequence[str]) -> bool:
        """Return True if `files`, a result of `names_above`, were looked up a moment ago."""
        # The nearest file is never looked up without the ones above it.
        return monotonic() - self._asked_at.get(files[0], 0.0) < _RECENT_S

    def is_recently_open(self, name: str) -> bool:
        files = names_above(name)
        return self.are_recent(files) and self.is_open(name, files)

    def is_locked(self, name: str) -> bool:
        """By the files that have been looked up."""
        return lock_of(name, self._seen) is not None

    def has_releases(self, name: str) -> bool:
        """Whether a site above it has, by the states that have been looked up."""
        return any(map(self._versions.get, states_above(name)))

    def last_guard(self, name: str) -> Guard:
        return {file: self._seen.get(file, _UNREAD) for file in files_above(name)}

    async def locate(self, names: list[str]) -> Lookup:
        """These pages as they are stored, their passwords and the states above them. Raises DwsError."""
        above = list(dict.fromkeys(each for name in names for each in names_above(name)))
        asked = names + [each for each in above if each not in names]
        located = await self._lookups.locate_together(asked)
        self.learn(above, [located.pages[asked.index(each)] for each in above])
        lookup = Lookup.of(asked, located)
        files = (each for each in above if each.endswith(HEADERS))
        lookup.guard = {file: await self.read(lookup.pages.get(file)) for file in files}
        return lookup

    async def guard(self, name: str) -> Guard:
        """For requests that look up no page. While the balancer is away what it said before holds."""
        files = files_above(name)
        try:
            guard = (await self.locate(list(files))).guard
        except Unreachable:
            guard = self.last_guard(name)
            if _UNREAD in guard.values():
                raise
            self._asked_at[files[0]] = monotonic()
        return guard

    def _known(self, file: str, version: int) -> Passwords:
        read = self._read.get(file)
        return read[1] if read is not None and read[0] == version else _UNREAD

    async def read(self, page: Page | None) -> Passwords:
        """Of a `_headers`. Raises DwsError."""
        if page is None:
            return NO_PASSWORDS
        file = page.name
        if (passwords := self._known(file, page.version)) is not _UNREAD:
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
        # A later lookup may have told of a newer one meanwhile.
        if self._versions.get(file) == page.version:
            self._seen[file] = passwords
        return passwords
