"""Searching, sorting and paging the entries of a folder, with a limit on the work for each page."""

import re
import unicodedata
from collections.abc import AsyncIterator, Iterator
from typing import Final, Literal, NamedTuple

import msgspec

from dws.errors import BadRequest, OverBound
from dws.web.console.services.file_sources import Entry

PAGE_ENTRIES: Final = 100
SORTED_MAX_ENTRIES: Final = 5_000
SEARCHED_MAX_FILES: Final = 20_000

_NUMBER: Final = re.compile(r"0*([0-9]+)")
#: Only the first numbers of a name are compared by value, which limits the work for a name.
_NUMBERS_MAX: Final = 16

#: A minus sign reverses the order.
Order = Literal["name", "-name", "size", "-size", "date", "-date"]
_SortKey = tuple[bool, float, str, str]


class FolderPage(NamedTuple):
    entries: list[Entry]
    cursor: str | None


class Search:
    """Finds the files and folders below `folder` whose own names contain a text, in any letter case.

    A text with a slash is compared with each file's path instead. `after` is the last file already searched.
    """

    def __init__(self, folder: str, text: str, after: str = "") -> None:
        self._folder = folder
        self._text = folded(text)
        self._previous = after

    def matches(self, file: Entry) -> Iterator[Entry]:
        """Yield the new matches among a file and the folders above it. Pass the files in byte order."""
        path = file.name.removeprefix(self._folder)
        previous, self._previous = self._previous, file.name
        if self._text not in folded(path):
            return
        *parents, own_name = path.split("/")
        folder = self._folder
        for parent in parents:
            folder += f"{parent}/"
            if not previous.startswith(folder) and self._text in folded(parent):
                yield Entry(folder)
        if "/" in self._text or self._text in folded(own_name):
            yield file


async def first_page(
    entries: AsyncIterator[Entry], search: Search | None, limit: int = PAGE_ENTRIES
) -> FolderPage:
    """Return the first entries or matches. A search may return none, and still have a cursor."""
    found: list[Entry] = []
    searched, last = 0, ""
    async for entry in entries:
        if len(found) >= limit or searched == SEARCHED_MAX_FILES:
            return FolderPage(found, last)
        found += search.matches(entry) if search else [entry]
        searched, last = searched + 1, entry.name
    return FolderPage(found, None)


async def sorted_page(
    entries: AsyncIterator[Entry], search: Search | None, order: Order, cursor: str
) -> FolderPage:
    """Return one page of all entries in an order, with folders first. Raises OverBound for too many.

    The cursor is a sort key, so adding or removing a file between two pages does not shift the others.
    """
    found, has_more = await first_page(entries, search, SORTED_MAX_ENTRIES)
    if has_more:
        limit = f"{SORTED_MAX_ENTRIES:,}" + (f" matches among {SEARCHED_MAX_FILES:,} files" if search else "")
        raise OverBound(f"there are too many entries to sort (limit: {limit})")
    is_reversed = order.startswith("-")
    by_key = {_sort_key(entry, order): entry for entry in found}
    keys = sorted(by_key, reverse=is_reversed)
    if cursor:
        try:
            last = msgspec.json.decode(cursor, type=_SortKey)
        except msgspec.DecodeError:
            raise BadRequest("the cursor does not belong to a sorted listing") from None
        keys = [key for key in keys if (key < last if is_reversed else key > last)]
    following = msgspec.json.encode(keys[PAGE_ENTRIES - 1]).decode() if len(keys) > PAGE_ENTRIES else None
    return FolderPage([by_key[key] for key in keys[:PAGE_ENTRIES]], following)


def _sort_key(entry: Entry, order: Order) -> _SortKey:
    value = {"name": 0, "size": entry.size_bytes, "date": entry.modified_at}[order.removeprefix("-")]
    # Decomposing puts "Ä" beside "A", and a number's length before its digits puts 9 before 10.
    letters = unicodedata.normalize("NFD", entry.name.rstrip("/").casefold())
    natural = _NUMBER.sub(lambda number: f"{len(number[1]):02}{number[1]}", letters, _NUMBERS_MAX)
    return entry.is_folder == order.startswith("-"), value, natural, entry.name


def folded(text: str) -> str:
    """Return a text without differences of case, or in how accents are encoded, which varies by system."""
    return unicodedata.normalize("NFC", text.casefold())
