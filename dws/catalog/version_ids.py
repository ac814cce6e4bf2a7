"""Decides which version of a page answers to an S3 version id.

A version has its own id, and may have a former id from the backup or the store that it came from. Any writer
can ask for a former id, so the first version that had an id decides which bytes the id stands for.
"""

from itertools import islice
from typing import Final

from msgspec.structs import replace

from dws.catalog.catalog import Catalog
from dws.catalog.entries import Entry
from dws.catalog.layout import NULLS
from dws.errors import BadRequest
from dws.protocol.extras import former_id_in, pack_extra, with_former_id
from dws.protocol.messages import NULL_VERSION, Record
from dws.protocol.version_ids import own_version

#: The most kept versions that are examined for one id. A version that is deleted and restored again adds one.
_CLAIMANTS_MAX: Final = 16


def is_named(entry: Entry, version: int) -> bool:
    revision = entry.revision
    return revision.is_null and revision.is_listed if version == NULL_VERSION else entry.version == version


def find_by_number(catalog: Catalog, name: str, current: Entry | None, version: int) -> Entry | None:
    """Return the entry with this version number, or the null version. `current` is the page's entry."""
    if current is not None and is_named(current, version):
        return current
    if version == NULL_VERSION:
        return next(catalog.history.newest_first(name, NULLS), None)
    return catalog.history.get(name, version)


def find_by_id(catalog: Catalog, name: str, current: Entry | None, version_id: str) -> Entry | None:
    """Return the entry that answers to an id. A restored copy stands in for a deleted or lost original."""
    claimants = list(islice(catalog.history.with_former_id(name, version_id), _CLAIMANTS_MAX))
    if current is not None and former_id_in(current.packed_extra, name) == version_id:
        claimants = sorted([*claimants, current], key=lambda it: it.version)
    if own := find_by_number(catalog, name, current, own_version(version_id)):
        claimants.insert(0, own)
    copies = [it for it in claimants if it.digest == claimants[0].digest]
    if len(copies) > 1:
        copies.sort(key=lambda it: (not it.revision.is_listed, catalog.is_lost(name, it.version)))
    return next(iter(copies), None)


def shown_former_id(catalog: Catalog, name: str, current: Entry | None, entry: Entry) -> str:
    """Return the former id of an entry if the entry answers to it, or else ""."""
    former_id = former_id_in(entry.packed_extra, name)
    found = find_by_id(catalog, name, current, former_id) if former_id else None
    return former_id if found and found.version == entry.version else ""


def claims_taken_id(catalog: Catalog, record: Record) -> bool:
    """Return True if a new version asks for a former id that must stay with another version."""
    name = record.name
    if (owner := find_by_id(catalog, name, catalog.current.get(name), record.former_id)) is None:
        return False
    if owner.digest != record.digest:
        return True
    return owner.revision.is_listed and not catalog.groups.is_lost(name, owner.version)


def identified(catalog: Catalog, record: Record, former_id: str) -> Record:
    """Return the record of a stored version with a former id. Raises BadRequest."""
    changed = replace(record, packed_extra=pack_extra(with_former_id(record.extra, record.name, former_id)))
    if record.former_id:
        reason = f"it already has the id {record.former_id[:80]!r}"
    elif not changed.former_id:
        reason = "the id is not printable ASCII, or the version's metadata has no room for it"
    elif claims_taken_id(catalog, changed):
        reason = "the id is in use"
    else:
        return changed
    raise BadRequest(f"cannot give the id {former_id[:80]!r} to a version of {record.name}: {reason}")
