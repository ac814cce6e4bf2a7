"""The result of asking the balancer for the pages that could serve a URL, such as `/a` and `/a.html`."""

from typing import Self

from msgspec import Struct

from dws.client.download import Page
from dws.errors import Unavailable
from dws.http.auth.basic_auth import AuthFiles
from dws.messages import Later, Located


class NotInSync(Unavailable):
    """A temporary error: the servers that may store a page have not synchronized with the balancer yet."""

    def __init__(self, retry_s: float) -> None:
        super().__init__("the servers that may hold this page are not in sync yet")
        self.retry_s = retry_s


class ReleasedFile(Struct, frozen=True, gc=False):
    """The URL name, cache keys and cookies for serving a page of a site that uses `dws deploy`."""

    name: str
    """The name under which clients request the file."""
    key: str
    """The file's key in the page cache. It changes only if the file or its precompressed variants change."""
    siblings: dict[str, str] | None
    """The storage names of a deployed file's .br, .zst and .gz variants by encoding. None if not deployed."""
    variant: str
    """A part of the response cache key that separates responses with the same body but different headers."""
    cookies: tuple[str, ...]
    is_in_release: bool
    """False for a page outside every folder that is managed by `dws deploy`."""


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
