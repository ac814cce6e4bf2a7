"""Tracks the parts of multipart uploads that share their files with an object, so that they count once.

A part is tracked for one object only, and until either of them is deleted. The usage is therefore never less
than what the files take, and deleting a page never raises it. Parts are deleted a minute after their upload
is completed, so this state is not saved: after a restart, the remaining parts count again until then.
"""

from typing import Final

from msgspec import Struct

#: Further parts are counted twice.
_PARTS_MAX: Final = 50_000

#: The handle of a staged page, or the record key of a stored page.
_Page = int | bytes


class _Link(Struct):
    """The page that links a part's file, and how many of the part's first bytes it uses."""

    page: _Page
    size_bytes: int = 0


class SharedParts:
    """The links from objects to parts. Any thread may read the totals, and only the writer may do more."""

    def __init__(self) -> None:
        self.bytes = 0
        """The bytes that parts share with staged or stored pages."""
        self.stored_bytes = 0
        """The bytes that parts share with stored pages."""
        self._links: dict[bytes, _Link] = {}  # by the part's record key
        self._parts: dict[_Page, set[bytes]] = {}

    def can_add(self, handle: int, part: bytes, start: int) -> bool:
        """Return True if a part's bytes from `start` on would count once if a staged page linked them."""
        if (link := self._links.get(part)) is None:
            return not start and len(self._links) < _PARTS_MAX
        return (link.page, link.size_bytes) == (handle, start)

    def add(self, handle: int, part: bytes, size_bytes: int) -> None:
        """Record that a staged page has linked the next bytes of a part, as `can_add` allowed."""
        self._links.setdefault(part, _Link(handle)).size_bytes += size_bytes
        self._parts.setdefault(handle, set()).add(part)
        self.bytes += size_bytes

    def store(self, handle: int, key: bytes) -> None:
        """Record that a staged page was committed under a record key."""
        if parts := self._parts.pop(handle, None):
            self._parts[key] = parts
            for part in parts:
                self._links[part].page = key
            self.stored_bytes += self.bytes_of(key)

    def bytes_of(self, key: bytes) -> int:
        """Return how many bytes of a stored part or object remain in use when it is deleted."""
        return sum(self._links[part].size_bytes for part in self._parts_of(key))

    def remove(self, page: _Page) -> None:
        """Forget the links from and to a page that was deleted."""
        for part in self._parts_of(page):
            link = self._links.pop(part)
            self.bytes -= link.size_bytes
            if isinstance(link.page, bytes):
                self.stored_bytes -= link.size_bytes
            self._parts[link.page].remove(part)
            if not self._parts[link.page]:
                del self._parts[link.page]

    def _parts_of(self, page: _Page) -> list[bytes]:
        """Return the parts that a page links, and the page itself if it is a linked part."""
        own = [page] if isinstance(page, bytes) and page in self._links else []
        return [*own, *self._parts.get(page, ())]
