"""Opens the catalog in a file, with the decisions that its last checkpoint lacks."""

from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.tables import Overlay, Rows, Tables
from dws.stores.catalog.header import Header, HeaderFields, start_key
from dws.stores.catalog.journal import read
from dws.stores.interface import Decision

#: The file that holds the decisions which are not yet in LMDB.
JOURNAL_NAME: Final = "catalog.journal"


class DecisionGroup(Struct, array_like=True):
    """Catalog updates that were committed together, and the wall-clock time of the commit."""

    at: float
    decisions: list[Decision]


_decode_group = msgspec.msgpack.Decoder(DecisionGroup).decode


def journaled_groups(directory: Path, fields: HeaderFields) -> list[DecisionGroup]:
    """Return the updates that are in the journal of a catalog, but not yet in its file."""
    key = start_key(fields.epoch, fields.nonce)
    return [_decode_group(text) for text in read(directory / JOURNAL_NAME, key, fields.journal)]


def replayed(rows: Rows, now: float = 0.0, journaled: Iterable[Decision] = ()) -> Catalog:
    """Return the catalog after all decisions. Their changes are in its overlay, and `rows` is not changed."""
    header, catalog = Header(Overlay(rows)), Catalog((), Tables(rows), now)
    catalog.catch_up(chain(header.unapplied(), journaled), {it.number for it in header.head().servers})
    return catalog
