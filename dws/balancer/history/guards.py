"""Keeps automatic expiry from removing a guard, such as `_headers`, before the pages that it protects."""

from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import Final, Protocol

from dws.access.exposure import guarded_prefix, may_protect
from dws.catalog.catalog import Catalog
from dws.catalog.current_pages import AFTER_FOLDER
from dws.protocol.names import site_of
from dws.protocol.namespace import FILES, RELEASES, kind_of, unwanted_folder
from dws.protocol.releases import state_name

#: The most guards that a background task may examine in one tick.
GUARDS_PER_STEP: Final = 20
_CHUNK: Final = 16
_CHUNKS_MAX: Final = 64
_PENDING_MAX: Final = 10_000


class Write(Protocol):
    """A client's write that may still commit."""

    @property
    def changes(self) -> Iterator[str]: ...


def is_needed(guard: str, catalog: Catalog, writes: Collection[Write]) -> bool:
    """Return True if a guard may protect a page that exists or is being written, or if that is unknown."""
    if _protects_stored_page(guard, catalog):
        return True
    pending = list(islice(chain.from_iterable(batch.changes for batch in writes), _PENDING_MAX))
    folder = guarded_prefix(guard)[:-1]
    is_writing = any(name.startswith(folder) and may_protect(guard, name) for name in pending)
    return is_writing or len(pending) == _PENDING_MAX


def _protects_stored_page(guard: str, catalog: Catalog) -> bool:
    def protects(name: str) -> bool:
        # A site's state stands for all files of its releases.
        page = state_name(site_of(name)) if kind_of(name) in RELEASES else name
        return page in catalog.current and may_protect(guard, page)

    prefix, after = guarded_prefix(guard), ""
    for _ in range(_CHUNKS_MAX):
        names, has_more = catalog.names_from(prefix, after, _CHUNK)
        if any(map(protects, names)):
            return True
        if not has_more:
            return protects(prefix[:-1])
        internal = unwanted_folder(names[-1], FILES)
        after = internal + AFTER_FOLDER if internal else names[-1]
    return True
