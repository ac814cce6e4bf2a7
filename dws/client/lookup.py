"""The result of one page lookup at the balancer, which also records what a cached answer depends on."""

from collections.abc import Sequence

from msgspec import Struct

from dws.client.download import COPIES_LOST, Page
from dws.errors import Unavailable
from dws.protocol.messages import Later, Located, Mark, Record


class NotInSync(Unavailable):
    """A temporary error: the servers that may store a page have not synchronized with the balancer yet."""

    def __init__(self, retry_s: float) -> None:
        super().__init__("the servers that may hold this file are not in sync yet")
        self.retry_s = retry_s

    def __copy__(self) -> "NotInSync":
        return NotInSync(self.retry_s)


class LocatedPage(Page, gc=False):
    """A page as a lookup found it.

    Attributes:
        later: The reason why `holders` is empty, if it is.
        located_at: The monotonic time at which the balancer reported `holders`.
        reads: The number of times that a replica was chosen since then.
        read_at: The monotonic time at which the content was last read from this host's disk, or 0.
        restored_at: The Unix time at which this version became current again, or 0.
        place: Where this host's index had the content when it was last read. It may have moved since.
    """

    record: Record
    later: Later | None = None
    located_at: float = 0.0
    reads: int = 0
    read_at: float = 0.0
    restored_at: float = 0.0
    place: bytes = b""

    def check_available(self) -> None:
        """Raise Unavailable if no live server stores the page, or NotInSync if one may do so soon."""
        if self.holders:
            return
        if self.later is not None and self.later.retry_s:
            raise NotInSync(self.later.retry_s)
        why = f"it was last on {self.later.last}" if self.later and self.later.last else COPIES_LOST
        raise Unavailable(f"no live server holds this file; {why}")


class Lookup(Struct, gc=False):
    """A consistent snapshot of some pages.

    Attributes:
        names: The names that were looked up, including those that have no page.
        pages: The pages that exist, by name.
        shown: The number of the last catalog change that the snapshot includes. A cache compares it with the
            changes that the balancer reports later. The balancer omits it while no client caches lookups.
        config: The checksum of the cluster's buckets, access keys and domains at that moment.
    """

    names: tuple[str, ...]
    pages: dict[str, LocatedPage]
    shown: Mark | None
    config: int = 0

    def version(self, name: str) -> int:
        """Return the version of a page, or 0 if it does not exist."""
        return self.pages[name].version if name in self.pages else 0


def pages_of(names: Sequence[str], located: Located, now: float) -> list[LocatedPage | None]:
    """Return the pages in the reply to a lookup of `names`, in order. A missing page is None."""
    records = iter(located.records)
    pages = [
        LocatedPage(name, *found, next(records), None, now) if found else None
        for name, found in zip(names, located.pages, strict=True)
    ]
    for later in located.later:
        if later.index < len(pages) and (page := pages[later.index]) is not None:
            page.later = later
    for page in filter(None, pages) if located.restored else ():
        page.restored_at = located.restored.get(page.name, 0.0)
    return pages
