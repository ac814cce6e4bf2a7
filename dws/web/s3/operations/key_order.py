"""Puts listings into the order of their object keys.

The balancer lists page names. Their order differs from that of the keys in one case: a space is appended to
the name of a folder marker, so the marker `a/` follows the keys that continue with a control character, such
as `a/\\tb`. S3 clients expect it before them, and use the order to resume and to compare listings.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from dws.protocol.messages import PageVersion, Record
from dws.web.s3.operations.listing_scan import ListingRange
from dws.web.s3.wire.names import key_of
from dws.web.s3.wire.version_ids import LATEST

_Page = TypeVar("_Page", Record, PageVersion)

_BEFORE_MARKER: Final = re.compile(r"/ *(?=[\x00-\x1f])")


async def in_key_order(
    bucket: str, wanted: ListingRange,
    read: Callable[[ListingRange], Awaitable[tuple[list[_Page | str], bool]]],
) -> tuple[list[_Page | str], bool]:  # fmt: skip
    """Return the pages and folder names of one response, and True if more may follow.

    `read` returns the same for a range, but in the order of the page names.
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
        names = list(map(name_of_entry, found))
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


def name_of_entry(entry: Record | PageVersion | str) -> str:
    return entry if isinstance(entry, str) else entry.name


def _markers_before(name: str) -> list[str]:
    """Return the names of the possible markers that precede a page by their keys, but not by their names."""
    return [f"{name[: found.end()]} " for found in _BEFORE_MARKER.finditer(name)]
