"""What one lookup says of the names that a request may lead to, whether they are pages or files of releases.

What must not live here: who is asked (site_passwords.py, site_releases.py).
"""

from typing import Self

from msgspec import Struct

from dws.client.download import Page
from dws.errors import Unavailable
from dws.http.passwords import Guard
from dws.messages import Later, Located


class NotInSync(Unavailable):
    """The balancer says when to ask again."""

    def __init__(self, retry_s: float) -> None:
        super().__init__("the servers that may hold this page are not in sync yet")
        self.retry_s = retry_s


class ReleasedFile(Struct, frozen=True, gc=False):
    """How a page is shown in a site that has releases."""

    name: str
    """As visitors know it."""
    key: str
    """In memory. It stays from release to release while the file and its compressed siblings do."""
    siblings: dict[str, str] | None
    """Their blobs, by encoding. None: it is an ordinary page, and no blob."""
    variant: str
    """Tells apart answers with these bytes that may differ in their heads."""
    cookies: tuple[str, ...]
    is_in_release: bool
    """False for an ordinary page that no release stands for."""


class Lookup(Struct):
    """By the names that were asked for; those without a page are left out."""

    pages: dict[str, Page]
    later: dict[str, Later]
    """Why no live server holds a page, by its own name."""
    guard: Guard = {}
    files: dict[str, ReleasedFile] = {}

    @classmethod
    def of(cls, names: list[str], located: Located) -> Self:
        pages = {name: Page(name, *found) for name, found in zip(names, located.pages, strict=True) if found}
        return cls(pages, {names[each.index]: each for each in located.later if each.index < len(names)})

    def first(self, names: list[str]) -> str | None:
        return next((name for name in names if name in self.pages), None)

    def check_in_sync(self, page: Page) -> None:
        """Raises NotInSync if a holder of it may yet come."""
        if not page.holders and (later := self.later.get(page.name)) and later.retry_s:
            raise NotInSync(later.retry_s)
