"""Opens the catalog in a file, with the decisions that its last checkpoint lacks."""

from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.catalog.catalog import Catalog
from dws.catalog.disk.archive import Archive, ArchivePosition
from dws.catalog.disk.building import logged
from dws.catalog.disk.catalog_file import OUTDATED, CatalogFile
from dws.catalog.disk.header import Header, HeaderFields, start_key
from dws.catalog.disk.journal import read
from dws.catalog.tables import DamagedCatalog, Overlay, Rows, Tables
from dws.protocol.limits import KIB
from dws.stores.interface import Decision

#: The file that holds the decisions which are not yet in LMDB.
JOURNAL_NAME: Final = "catalog.journal"
#: `catch_up` applies about this many bytes of decisions in each transaction.
_STEP_BYTES: Final = 512 * KIB


class DecisionGroup(Struct, array_like=True, omit_defaults=True):
    """Catalog updates that were committed together, and the wall-clock time of the commit.

    In the archive, the last group of each LMDB transaction also has the header's fields after it.
    """

    at: float
    decisions: list[Decision]
    fields: HeaderFields | None = None


_decode_group = msgspec.msgpack.Decoder(DecisionGroup).decode


def journaled_groups(directory: Path, fields: HeaderFields) -> list[DecisionGroup]:
    """Return the updates that are durable, but not yet in the catalog's file.

    The journal and the archive both have them, so the one with more of them makes up for the other's damage.
    """
    journaled = list(read(directory / JOURNAL_NAME, start_key(fields.epoch, fields.nonce), fields.journal))
    archived = [raw for raw, _ in Archive(directory).records(fields.archive)] if fields.archive else []
    return [_decode_group(raw) for raw in max(journaled, archived, key=len)]


def replayed(rows: Rows, now: float = 0.0, journaled: Iterable[Decision] = ()) -> Catalog:
    """Return the catalog after all decisions. Their changes are in its overlay, and `rows` is not changed."""
    header, catalog = Header(Overlay(rows)), Catalog((), Tables(rows), now)
    catalog.catch_up(chain(header.unapplied(), journaled), {it.number for it in header.head().servers})
    return catalog


def catch_up(file: CatalogFile, directory: Path) -> None:
    """Repeat the transactions that the archive has and the file lacks. Raises DamagedCatalog after a gap."""
    archive = Archive(directory)
    with file.rows() as rows:
        position = Header(Overlay(rows)).fields.archive
    for groups, reached in _steps(archive, position) if position else ():
        with file.rows(write=True) as rows:
            header = Header(Overlay(rows))
            for group in groups:
                _repeat(header, group)
            header.fields.archive = position = reached
            header.flush()
            header.take_checkpoint(replayed(header.rows).checkpoint())
            rows.write(header.rows.changes)
    if (end := archive.end()) and (not position or position.key == end.key):
        if (position.number if position else 0) < end.number:
            raise DamagedCatalog(OUTDATED)


def _steps(archive: Archive, after: ArchivePosition) -> Iterator[tuple[list[DecisionGroup], ArchivePosition]]:
    """Yield runs of complete transactions, each with its end."""
    groups: list[DecisionGroup] = []
    complete = size_bytes = 0
    for raw, position in logged(archive.records(after), 0, "repeating the archived decisions"):
        groups.append(group := _decode_group(raw))
        size_bytes += len(raw)
        if group.fields is not None:
            complete, after = len(groups), position
            if size_bytes >= _STEP_BYTES:
                yield groups, after
                groups, complete, size_bytes = [], 0, 0
    if complete:
        yield groups[:complete], after


def _repeat(header: Header, group: DecisionGroup) -> None:
    for decision in group.decisions:
        header.record(decision, group.at)
        header.put_unapplied(decision)
    if group.fields is not None:
        header.fields = group.fields
        header.put_start(group.fields.epoch, group.fields.nonce)
