"""Reads the pages of a catalog that may have any format, and may be damaged."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from io import FileIO
from itertools import chain
from pathlib import Path

from dws.catalog.disk.catalog_reader import excerpt, header_of, source_in
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.disk.replay import journaled_groups, replayed
from dws.catalog.footprint import decision_footprint
from dws.errors import IntegrityError
from dws.protocol.messages import Horizon, Record
from dws.stores.interface import CatalogEntry, StoredRevision
from dws.stores.pages.page_tables import inline_key, record_key


@dataclass(frozen=True)
class Head:
    """A catalog's cluster and last decision. `horizon` has the writes that the catalog knows nothing of."""

    cluster: bytes
    decision: int
    horizon: Horizon
    is_replica: bool
    servers: frozenset[bytes]
    is_unconfirmed: bool
    is_recovered: bool


def read_catalog(file: Path, directory: Path, add: Callable[[Record | bytes], None]) -> Head:
    """Call `add` for each current page, after the journal in `directory`. Raises IntegrityError.

    If the catalog was ever recovered, `add` also gets the key of each version in its history.
    """
    if not file.is_file():
        raise IntegrityError("the file is missing")
    with FileIO(file) as opened:
        items = _checked_items(opened, directory)
        while not isinstance(item := next(items), Head):
            add(item)
    return item


def _checked_items(file: FileIO, directory: Path) -> Iterator[Record | bytes | Head]:
    try:
        yield from _items(file, directory)
    except PermissionError:  # A lack of permission must not pass for damage.
        raise
    except Exception as error:  # Damaged data can raise anything.
        raise IntegrityError(str(error) or repr(error)) from None


def _items(file: FileIO, directory: Path) -> Iterator[Record | bytes | Head]:
    """Yield the items for `add`, and then the head."""
    source = source_in(file)
    fields = (header := header_of(source)).fields
    journaled = [it for group in journaled_groups(directory, fields) for it in group.decisions]
    entries: Iterable[CatalogEntry]
    if isinstance(source, LmdbRows):
        entries, outcomes = replayed(source, journaled=journaled).entries(), header.outcomes()
    else:
        changed = {name for name, _ in decision_footprint(journaled).pages}
        entries = chain(
            replayed(excerpt(source, [], journaled), journaled=journaled).entries(),
            (it for it in source.entries() if not (isinstance(it, Record) and it.name in changed)),
        )
        outcomes = (it for _, it in source.outcomes())
    head, horizon = header.head(), fields.horizon or Horizon(0, [])
    newest, uncommitted = horizon.newest, set(horizon.uncommitted)
    for each in chain(entries, outcomes, journaled):
        version = each.revision.version if isinstance(each, StoredRevision) else each.version
        newest = max(newest, version)
        uncommitted.discard(version)
        if isinstance(each, StoredRevision) and head.rebuild_state:
            yield inline_key(record_key(each.name, version))
        elif isinstance(each, Record):
            yield each
    if isinstance(source, LmdbRows):
        deque(source.verified(), 0)
    decision = max([fields.decision, *(it.number for it in journaled)])
    is_replica = bool(fields.horizon or fields.position)
    horizon = Horizon(newest, sorted(uncommitted))
    is_unconfirmed = bool(head.rebuild_state and head.rebuild_state.unconfirmed)
    servers = frozenset(it.server for it in head.servers)
    is_recovered = head.rebuild_state is not None
    yield Head(fields.cluster, decision, horizon, is_replica, servers, is_unconfirmed, is_recovered)
