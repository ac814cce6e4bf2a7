"""Batching of pages for transfers with limited memory: small pages in groups, large pages one by one."""

from collections.abc import Iterable, Iterator
from typing import Final, Protocol, TypeVar

from dws.protocol.limits import FETCH_MAX_PAGES, KIB, MIB

_SMALL_BYTES: Final = 256 * KIB
_GROUP_BYTES: Final = 16 * MIB


class Sized(Protocol):
    """A page with a name and a size in bytes. The size is -1 if it is unknown."""

    @property
    def name(self) -> str: ...
    @property
    def size(self) -> int: ...


_Page = TypeVar("_Page", bound=Sized)


def grouped_by_size(pages: Iterable[_Page], max_bytes: int = _GROUP_BYTES) -> Iterator[list[_Page]]:
    """Yield batches of consecutive small pages. A page of large or unknown size is a batch of its own."""
    group: list[_Page] = []
    total = 0
    for page in pages:
        small = 0 <= page.size <= _SMALL_BYTES
        if group and (not small or len(group) == FETCH_MAX_PAGES or total + page.size > max_bytes):
            yield group
            group, total = [], 0
        if small:
            group.append(page)
            total += page.size
        else:
            yield [page]
    if group:
        yield group
