"""Tracks the parts of multipart uploads that share their files with an object, so that they count once.

A part is tracked for one object only, and until either of them is deleted. The usage is therefore never less
than what the files take, and deleting a page never raises it. The links between stored pages are saved in a
file for the next start. Without that file, the remaining parts count again until they are deleted.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.store_directory import if_space

_log = logging.getLogger("dws.store")

SHARED_PARTS_NAME: Final = "shared-parts"
#: Further parts are counted twice.
_PARTS_MAX: Final = 50_000

#: The handle of a staged page, or the record key of a stored page.
_Page = int | bytes
_RecordKey = Annotated[bytes, Meta(min_length=25, max_length=25)]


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
        self._has_new_links = self._has_file = False

    def load(self, path: Path, size_of: Callable[[bytes], int]) -> None:
        """Restore the saved links. `size_of` returns the size of a stored page, or 0 if it is gone."""
        try:
            saved = msgspec.msgpack.decode(path.read_bytes(), type=list[tuple[_RecordKey, _RecordKey, int]])
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("cannot read %s, so recent multipart uploads count twice for now: %s", path, error)
            saved = []
        self._has_file = True
        for part, page, size_bytes in saved[:_PARTS_MAX]:
            if part not in self._links and 0 < size_bytes <= min(size_of(part), size_of(page)):
                self._links[part] = _Link(page, size_bytes)
                self._parts.setdefault(page, set()).add(part)
                self.bytes += size_bytes
                self.stored_bytes += size_bytes

    def save(self, path: Path) -> None:
        """Save the links between stored pages if there are new ones, or delete the file if none is left."""
        if self._has_new_links:
            links = [(part, it.page, it.size_bytes) for part, it in self._links.items()]
            self._has_new_links, self._has_file = False, True
            with if_space():
                write_atomic(path, msgspec.msgpack.encode([it for it in links if isinstance(it[1], bytes)]))
        elif self._has_file and not self.stored_bytes:
            self._has_file = False
            path.unlink(missing_ok=True)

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
            self._has_new_links = True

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
