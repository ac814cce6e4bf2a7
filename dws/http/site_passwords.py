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
from dws.http.passwords import NO_PASSWORDS, Guard, Passwords, files_above, lock_of
from dws.http.rules import FILE_MAX_BYTES, Rules, too_large
from dws.http.urls import HEADERS
from dws.messages import Located
from dws.nodes.fetching import Fetching
from dws.nodes.lookups import Lookups

#: Names that are remembered, most of them of files that there are not; and files that were read.
_SEEN_MAX: Final = 16_384
_READ_MAX: Final = 1_024
#: For so long the address of an exact version is answered without asking the balancer again.
_RECENT_S: Final = 1.0
_UNREAD: Final = Passwords.closed(f"{HEADERS} cannot be read now")


class SitePasswords:
    """Belongs to the loop's thread."""

    def __init__(self, lookups: Lookups, fetching: Fetching) -> None:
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
        for file, each in zip(files, found, strict=True):
            self._versions[file] = 0 if each is None else each[0]
            self._seen[file] = NO_PASSWORDS if each is None else self._known(file, each[0])

    def is_open(self, name: str, files: Sequence[str]) -> bool:
        """Whether it surely takes no password, as of the last lookup. files: those above it."""
        seen = self._seen
        for file in files:
            if seen.get(file) is not NO_PASSWORDS:
                return all(each in seen for each in files) and not self.is_locked(name)
        return True

    def is_recently_open(self, name: str) -> bool:
        files = files_above(name)
        return monotonic() - self._asked_at.get(files[0], 0.0) < _RECENT_S and self.is_open(name, files)

    def is_locked(self, name: str) -> bool:
        """By the files that have been looked up."""
        return lock_of(name, self._seen) is not None

    def last_guard(self, name: str) -> Guard:
        return {file: self._seen.get(file, _UNREAD) for file in files_above(name)}

    async def locate(self, names: list[str]) -> tuple[Located, Guard]:
        """A lookup that begins with these pages, and their passwords. Raises DwsError."""
        files = list(dict.fromkeys(file for name in names for file in files_above(name)))
        asked = names + [file for file in files if file not in names]
        located = await self._lookups.locate_together(asked)
        found = [located.pages[asked.index(file)] for file in files]
        self.learn(files, found)
        guard = {file: await self._passwords(file, each) for file, each in zip(files, found, strict=True)}
        return located, guard

    async def guard(self, name: str) -> Guard:
        """For requests that look up no page. While the balancer is away what it said before holds."""
        files = files_above(name)
        try:
            _, guard = await self.locate(list(files))
        except Unreachable:
            guard = self.last_guard(name)
            if _UNREAD in guard.values():
                raise
        self._asked_at[files[0]] = monotonic()
        return guard

    def _known(self, file: str, version: int) -> Passwords:
        read = self._read.get(file)
        return read[1] if read is not None and read[0] == version else _UNREAD

    async def _passwords(self, file: str, found: Any) -> Passwords:
        if found is None:
            return NO_PASSWORDS
        page = Page(file, *found)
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
