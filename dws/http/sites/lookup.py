"""The result of looking up the candidate names for a request, whether ordinary pages or files of releases."""

from typing import Self

from msgspec import Struct

from dws.client.download import Page
from dws.errors import Unavailable
from dws.http.auth.basic_auth import AuthFiles
from dws.messages import Later, Located


class NotInSync(Unavailable):
    """A page's replicas are still synchronizing with the balancer. Retry after `retry_s` seconds."""

    def __init__(self, retry_s: float) -> None:
        super().__init__("the servers that may hold this page are not in sync yet")
        self.retry_s = retry_s


class ReleasedFile(Struct, frozen=True, gc=False):
    """The details needed to serve a page in a site that has releases."""

    name: str
    """The name under which clients request the file."""
    key: str
    """The page cache key. It is stable across releases while the file and its precompressed versions are."""
    siblings: dict[str, str] | None
    """The blob names of the precompressed versions, by encoding. None for an ordinary page."""
    variant: str
    """A cache key suffix that distinguishes responses with the same body but different headers."""
    cookies: tuple[str, ...]
    is_in_release: bool
    """False for an ordinary page that no release covers."""


class LookupResult(Struct):
    """The pages found by a lookup, keyed by requested name. Names without a page are omitted."""

    pages: dict[str, Page]
    later: dict[str, Later]
    """The reason why a page has no live replica, keyed by the page's stored name."""
    auth: AuthFiles = {}
    files: dict[str, ReleasedFile] = {}

    @classmethod
    def of(cls, names: list[str], located: Located) -> Self:
        pages = {name: Page(name, *found) for name, found in zip(names, located.pages, strict=True) if found}
        return cls(pages, {names[each.index]: each for each in located.later if each.index < len(names)})

    def first(self, names: list[str]) -> str | None:
        return next((name for name in names if name in self.pages), None)

    def check_in_sync(self, page: Page) -> None:
        """Raise NotInSync if the page has no live replica now, but may have one soon."""
        if not page.holders and (later := self.later.get(page.name)) and later.retry_s:
            raise NotInSync(later.retry_s)
