"""The work on a listing that the balancer cannot do: grouping keys into common prefixes, and ordering by key.

For an anonymous reader, a common prefix must come from an object that the reader may see. Otherwise a chosen
prefix and delimiter would spell out hidden names. And at the balancer, a delimiter that ends in a space would
match the space that is appended to the name of a folder marker.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, TypeVar

from dws.protocol.limits import LIST_MAX_ENTRIES, NAME_MAX_BYTES
from dws.protocol.messages import PageVersion, Record
from dws.sdk.paging import Pager, VersionPager
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.names import key_of, unchecked_name
from dws.web.s3.wire.version_ids import LATEST

_Page = TypeVar("_Page", Record, PageVersion)

#: The most names that are requested from the balancer for one response.
EXAMINED_MAX: Final = 20_000
_BATCH_MIN: Final = 20
_BEFORE_MARKER: Final = re.compile(r"/ *(?=[\x00-\x1f])")


class ListingRange(NamedTuple):
    """What a listing request selects. `prefix` and `after` are page names.

    With `after_version`, a listing of versions starts with the older versions of the page `after`.
    """

    prefix: str
    after: str
    delimiter: str
    limit: int
    after_version: int = LATEST

    @property
    def needs_scan(self) -> bool:
        return self.delimiter.endswith(" ")


async def scan(
    bucket: str, wanted: ListingRange, pager: Pager | VersionPager,
    next_pages: Callable[[], Awaitable[Sequence[_Page]]],
) -> tuple[list[_Page | str], bool]:  # fmt: skip
    """Return the pages and folder names of one response in order, and True if more may follow.

    Args:
        pager: A listing of the range without its delimiter.
        next_pages: Advances the pager, and returns the pages of its reply that the reader may see.
    """
    entries: list[_Page | str] = []
    last_folder, examined, batch = wanted.after, 0, max(wanted.limit + 1, _BATCH_MIN)
    while pager.more and len(entries) <= wanted.limit and examined < EXAMINED_MAX:
        pager.request.limit = min(batch, LIST_MAX_ENTRIES)
        examined, batch, common = examined + pager.request.limit, 2 * batch, ""
        for page in await next_pages():
            if not (common := _common_prefix(bucket, wanted, page.name)):
                entries.append(page)
            elif (folder := unchecked_name(bucket, common)) > last_folder:
                entries.append(last_folder := folder)
        if common and len(start := f"/{bucket}/{common}") < NAME_MAX_BYTES:
            pager.skip_folder(start)
            batch = _BATCH_MIN  # The next folder may be large too, and one of its pages is enough.
    if pager.more and not entries:
        # A marker from which to continue would reveal a hidden name.
        text = f"the listing would skip too many hidden objects (limit: {EXAMINED_MAX:,})"
        raise S3Error("InvalidArgument", f"{text}; use a longer prefix")
    return entries[: wanted.limit], pager.more or len(entries) > wanted.limit


def _common_prefix(bucket: str, wanted: ListingRange, name: str) -> str:
    """Return a page's key up to and including the first delimiter after the prefix, or "" if it has none."""
    key, start = key_of(bucket, name), len(wanted.prefix) - len(f"/{bucket}/")
    cut = key.find(wanted.delimiter, start) if wanted.delimiter else -1
    return key[: cut + len(wanted.delimiter)] if cut >= 0 else ""


async def in_key_order(
    bucket: str, wanted: ListingRange,
    read: Callable[[ListingRange], Awaitable[tuple[list[_Page | str], bool]]],
) -> tuple[list[_Page | str], bool]:  # fmt: skip
    """Return the pages and folder names of one response, and True if more may follow.

    `read` returns the same for a range, but in the order of the page names. That differs from the order of
    the keys in one case: a space is appended to the name of a folder marker, so the marker `a/` follows the
    keys that continue with a control character, such as `a/\\tb`. S3 clients expect it before them, and use
    the order to resume and to compare listings.
    """
    entries: list[_Page | str] = []
    rest, passed = wanted, _markers_before(wanted.after)
    is_in_folder = wanted.delimiter and wanted.delimiter in wanted.after[len(wanted.prefix) : -1]
    if wanted.after.endswith(" ") and wanted.after.rstrip(" ").endswith("/") and not is_in_folder:
        # The listing continues after a marker, so it must go back to the names that precede the marker's.
        if wanted.after_version != LATEST:
            found, more = await read(wanted)
            entries += (it for it in found if name_of_entry(it) == wanted.after)
            if more and len(entries) == len(found):
                return entries, True
        rest = wanted._replace(after=wanted.after[:-1], after_version=LATEST)
        passed.append(wanted.after)
    while True:
        found, more = await read(rest)
        names = list(map(name_of_entry, found)) if passed else []
        repeated = next((name for name in names if name in passed), None)
        entries += found[: names.index(repeated)] if repeated else found
        if not repeated:
            break
        rest = rest._replace(after=repeated, after_version=LATEST)
    # The limit may have cut off a marker that precedes the last name, or the older versions of the last name.
    last_names = list(dict.fromkeys(map(name_of_entry, entries)))[-2:] if more else []
    for marker in {it for name in last_names for it in _markers_before(name)}.difference(passed):
        if marker[:-1].startswith(wanted.prefix):
            found, _ = await read(ListingRange(marker, "", "", wanted.limit))
            entries = [it for it in entries if name_of_entry(it) != marker]
            entries += (it for it in found if name_of_entry(it) == marker)
    entries.sort(key=lambda it: key_of(bucket, name_of_entry(it)))
    return entries[: wanted.limit], more or len(entries) > wanted.limit


def in_name_order(pages: list[_Page], folders: list[str]) -> list[_Page | str]:
    """Merge the two sorted lists of a balancer's reply."""
    entries: list[_Page | str] = pages + folders
    return sorted(entries, key=name_of_entry) if pages and folders else entries


def name_of_entry(entry: Record | PageVersion | str) -> str:
    return entry if isinstance(entry, str) else entry.name


def _markers_before(name: str) -> list[str]:
    """Return the names of the possible markers that precede a page by their keys, but not by their names."""
    return [f"{name[: found.end()]} " for found in _BEFORE_MARKER.finditer(name)]
