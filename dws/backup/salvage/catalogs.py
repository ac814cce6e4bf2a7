"""Reads a catalog of any format in a child process, because LMDB can crash or spin on a damaged file."""

import resource
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.catalog_file import DATABASES, FORMAT, ROWS, stored_format
from dws.catalog.disk.catalog_reader import excerpt, header_of
from dws.catalog.disk.earlier_formats import EarlierCatalog
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.disk.replay import journaled_groups, replayed
from dws.catalog.footprint import decision_footprint
from dws.errors import IntegrityError
from dws.protocol.limits import MIB
from dws.protocol.messages import Horizon, Record
from dws.runtime.isolation import ChildExited, IsolatedProcess
from dws.stores.interface import CatalogEntry, StoredRevision
from dws.stores.pages.page_tables import inline_key, record_key

#: The CPU time without progress that ends the child. A slow disk does not count towards it.
_SPIN_S: Final = 10.0
_BATCH_ITEMS: Final = 500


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
    file.open("rb").close()  # A lack of permission must not pass for damage.
    with closing(IsolatedProcess()) as child:
        try:
            # A cycle in the tree can yield more rows than the file and its journal have bytes.
            for _ in range((file.stat().st_size + MIB) // _BATCH_ITEMS):
                for item in child.call(_next_items, file, directory, _SPIN_S):
                    if isinstance(item, Head):
                        return item
                    add(item)
        except ChildExited as error:
            raise IntegrityError(str(error)) from error
    raise IntegrityError("its rows never end")


def _next_items(file: Path, directory: Path, spin_s: float) -> list[Record | bytes | Head]:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.setitimer(signal.ITIMER_PROF, spin_s)
    try:
        return list(filter(None, islice(_items(file, directory), _BATCH_ITEMS)))
    except PermissionError:
        raise
    except Exception as error:  # Damaged data can raise anything.
        raise IntegrityError(str(error) or repr(error)) from None


@cache
def _items(file: Path, directory: Path) -> Iterator[Record | bytes | Head | None]:
    """Yield the items for `add` and then the head. None only shows that the reader makes progress."""
    environment = lmdb.open(str(file), map_size=0, subdir=False, readonly=True, lock=False, max_dbs=DATABASES)
    source = (
        LmdbRows(environment.begin(db=environment.open_db(ROWS, create=False)))
        if stored_format(environment) == FORMAT
        else EarlierCatalog(environment)
    )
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
        yield each if isinstance(each, Record) else None
    if isinstance(source, LmdbRows):
        yield from (None for _ in source.verified())
    decision = max([fields.decision, *(it.number for it in journaled)])
    is_replica = bool(fields.horizon or fields.position)
    horizon = Horizon(newest, sorted(uncommitted))
    is_unconfirmed = bool(head.rebuild_state and head.rebuild_state.unconfirmed)
    servers = frozenset(it.server for it in head.servers)
    is_recovered = head.rebuild_state is not None
    yield Head(fields.cluster, decision, horizon, is_replica, servers, is_unconfirmed, is_recovered)
