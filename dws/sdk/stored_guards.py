"""Reading the guards that protect some pages. `dws.access.exposure` judges them."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from dws.access.basic_auth import names_above
from dws.access.exposure import Guards, Transition, is_headers_file
from dws.access.site_rules import FILE_MAX_BYTES
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol.messages import PageStat

#: The guards in one download. Each may have up to FILE_MAX_BYTES.
_READ_AT_ONCE: Final = 64


def guards_above(names: Iterable[str]) -> list[str]:
    """Return the names of the `_headers` files and release states that may exist above some pages."""
    folders = {name[: name.rfind("/") + 1] for name in names}
    return sorted({guard for folder in folders for guard in names_above(folder)})


def local_guards(files: Iterable[tuple[str, Path, int]]) -> dict[str, bytes]:
    """Return the content of the `_headers` files among the (page name, path, size) tuples of an upload."""
    contents = {}
    for name, path, _ in files:
        if is_headers_file(name):
            with path.open("rb") as stream:
                contents[name] = stream.read(FILE_MAX_BYTES + 1)
    return contents


async def upload_transition(
    stored: Iterable[PageStat | None], uploaded: Mapping[str, bytes],
    get_many: Callable[[list[str]], Awaitable[dict[str, bytes]]], warn: Callable[[str], None],
) -> Transition:  # fmt: skip
    """Return the passwords before and after an upload of `_headers` files, given the `stored` guards.

    An unreadable file only causes a warning, because this upload may be the one that repairs it.
    """
    pages = {it.record.name: it for it in stored if it and is_headers_file(it.record.name)}
    before: dict[str, bytes | None] = dict.fromkeys(pages)
    readable = (name for name, it in pages.items() if it.live_copies and it.record.size <= FILE_MAX_BYTES)
    for names in grouped(readable, _READ_AT_ONCE):
        try:
            before.update(await get_many(names))
        except (IntegrityError, NotFound, Unavailable) as error:
            warn(f"cannot read a stored _headers file, so its pages count as protected: {error}")
    return Transition(Guards(before), Guards({**before, **uploaded}))
