"""Batching of pages for transfers with limited memory: small pages in groups, large pages one by one."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol, TypeVar

from dws.client.results import OnProgress
from dws.errors import NotFound
from dws.protocol.limits import FETCH_MAX_PAGES, KIB, MIB

_SMALL_BYTES: Final = 256 * KIB
_GROUP_BYTES: Final = 16 * MIB


class Sized(Protocol):
    """A page with a name and a size in bytes. The size is -1 if it is unknown."""

    @property
    def name(self) -> str: ...
    @property
    def size(self) -> int: ...


class _Client(Protocol):
    def get_many(self, names: Sequence[str], on_progress: OnProgress) -> dict[str, bytes]: ...


_Page = TypeVar("_Page", bound=Sized)


def grouped_by_size(pages: Iterable[_Page]) -> Iterator[list[_Page]]:
    """Yield batches of consecutive small pages. A page of large or unknown size is a batch of its own."""
    group: list[_Page] = []
    total = 0
    for page in pages:
        small = 0 <= page.size <= _SMALL_BYTES
        if group and (not small or len(group) == FETCH_MAX_PAGES or total + page.size > _GROUP_BYTES):
            yield group
            group, total = [], 0
        if small:
            group.append(page)
            total += page.size
        else:
            yield [page]
    if group:
        yield group


def get_batch(client: _Client, group: Sequence[Sized], on_progress: OnProgress = None) -> dict[str, bytes]:
    """Download a batch of pages. Return {} if any is missing, so the caller can fetch them one by one."""
    try:
        return client.get_many([page.name for page in group], on_progress)
    except NotFound:
        return {}
