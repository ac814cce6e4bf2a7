"""Says which rows of the catalog an event will read, so that the I/O layer can read them ahead."""

from collections.abc import Iterable
from itertools import chain, repeat

from dws.catalog.catalog import Catalog
from dws.catalog.footprint import Footprint, Use
from dws.protocol.messages import (
    ChangesAre,
    Dropped,
    Locate,
    ManifestPage,
    Record,
    Remove,
    Reserve,
    Revise,
    Stat,
    Stored,
    Versions,
)

#: In a larger cluster, reading every server's strays would cost more than waiting for those of one.
_INVENTORIES_MAX = 8


def footprint_of(message: object, catalog: Catalog) -> Footprint | None:
    """Return the footprint of a request or reply, or None if it reads little or paces itself."""
    match message:
        case Locate():
            pages = list(zip(message.names, chain(message.versions, repeat(0)), strict=False))
            inventories = _with_strays(catalog) if message.with_removed else ()
            return Footprint(pages, Use.ALL if message.versions else Use.CURRENT, inventories)
        case Stat():
            return Footprint([(name, 0) for name in message.names], Use.CURRENT)
        case Reserve() | Remove():
            return Footprint([(page.name, 0) for page in message.pages])
        case Revise():
            return Footprint([(step.name, step.version) for step in message.steps])
        case Versions() if message.exact:
            return Footprint([(message.prefix, message.version)])
        case Stored() | ChangesAre():
            lists = [it.added for it in message.changes] + [it.dropped for it in message.changes]
            return _reported(chain.from_iterable(lists), catalog)
        case ManifestPage():
            return _reported(message.records, catalog)
    return None


def _reported(records: Iterable[Record | Dropped], catalog: Catalog) -> Footprint:
    inventories = _with_strays(catalog)
    pages = [(it.name, it.version) for it in records]
    return Footprint(pages, Use.LOCATION, inventories if len(inventories) <= _INVENTORIES_MAX else ())


def _with_strays(catalog: Catalog) -> tuple[int, ...]:
    return tuple(it.number for it in catalog.inventories.values() if it.strays)
