"""Directory listings: collecting the entries of a folder and rendering them as HTML."""

import html
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct

from dws.primitives.printable import escape_controls
from dws.protocol.addresses import url_path
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Record
from dws.protocol.names import FILES
from dws.protocol.releases import File
from dws.protocol.urls import INDEX, is_rules_file
from dws.sdk.paging import Ask, Pager
from dws.web.base.content import builtin_pages

#: The maximum number of entries in a listing. A longer listing is truncated and says so.
_ENTRIES_MAX: Final = 10_000
#: The maximum number of List requests per listing.
_REQUESTS_MAX: Final = 200


class Folder(Struct):
    """The subfolders and pages directly below a path. `is_truncated` is true if there are more."""

    folders: list[str]
    files: list[Record]
    is_truncated: bool = False


async def list_folder(ask: Ask, prefix: str) -> Folder:
    """List the folder `prefix`, which ends with a slash. `ask` sends a request to the balancer."""
    found = Folder([], [])
    pager = Pager(ask, List(prefix, "", LIST_MAX_ENTRIES, "/"), FILES)
    for _ in range(_REQUESTS_MAX):
        listing = await pager.next()
        found.folders += (name[len(prefix) : -1] for name in listing.folders)
        found.files += listing.records
        if not listing.more:
            return found
        if len(found.files) + len(found.folders) > _ENTRIES_MAX:
            break
    found.is_truncated = True
    return found


def list_release_folder(files: Mapping[str, File], prefix: str, modified: float) -> Folder:
    """Build a directory listing of `prefix` from the files that a deployed site has below it."""
    rests = (name[len(prefix) :].partition("/") for name in files)
    entries = sorted({(first, slash) for first, slash, _ in rests})
    found = Folder([], [], is_truncated=len(entries) > _ENTRIES_MAX)
    for first, slash in entries[:_ENTRIES_MAX]:
        if slash:
            found.folders.append(first)
        else:
            file = files[prefix + first]
            found.files.append(Record(prefix + first, 0, b"", file.size, file.digest, b"", "", modified, 0))
    return found


def hide_protected(folder: Folder, name: str, passwords_of: Callable[[str], tuple[object, ...]]) -> None:
    """Remove from a directory listing the rule files, and entries that need a password of their own."""
    above = name.rstrip("/")
    allowed = ((), passwords_of(f"{above}/{INDEX}"))
    folder.files = [
        each for each in folder.files if not is_rules_file(each.name) and passwords_of(each.name) in allowed
    ]
    folder.folders = [each for each in folder.folders if passwords_of(f"{above}/{each}/") in allowed]


def render_listing(path: str, folder: Folder) -> str:
    """Render a listing as an HTML page. `path` is the folder's URL path."""
    rows = [_row("../", "")] if path != "/" else []
    rows += [_row(f"{name}/", "") for name in sorted(folder.folders)]
    rows += [_row(record.name.rpartition("/")[2], _detail_cells(record)) for record in folder.files]
    notice = "<p>This listing is truncated.</p>\n" if folder.is_truncated else ""
    title = f"Index of {escape_controls(path)}"
    return builtin_pages.page(title, f"<table>\n{''.join(rows)}</table>\n{notice}")


def _row(name: str, details: str) -> str:
    # Without "./", a name with a colon would be read as a URL scheme.
    link = f'<a href="./{html.escape(url_path(name))}">{html.escape(escape_controls(name))}</a>'
    return f"<tr><td>{link}</td>{details}</tr>\n"


def _detail_cells(record: Record) -> str:
    at = datetime.fromtimestamp(record.modified, UTC)
    return f"<td>{record.size:,}</td><td>{at:%Y-%m-%d %H:%M} UTC</td>"
