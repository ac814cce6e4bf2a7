"""A second row for each current entry that protects something: a rule file, an app's marker or a lock.

After a lost or misdirected write, a disk block can hold an earlier version of its rows, with valid checksums.
A full check finds that, but too late for a password or a lock. The *confirmation* of such an entry is its
checksum in another table. The two rows are in different blocks, unless the catalog has very few pages.
"""

from typing import Final

from dws.catalog.entries import Entry, entry_checksum
from dws.catalog.layout import CONFIRMATIONS
from dws.catalog.tables import DamagedCatalog, Rows, Tables, scan
from dws.protocol.names import RESERVATIONS_PREFIX
from dws.protocol.releases import state_name

#: This list is part of the catalog's format: adding a suffix would make existing catalogs look damaged.
RULE_SUFFIXES: Final = ("/_headers", "/_redirects", "/netlify.toml", state_name(""))
OUTDATED_ENTRY: Final = "the catalog is damaged: an entry is outdated or missing"


def update_confirmation(tables: Tables, name: str, old: Entry | None, new: Entry | None) -> None:
    """Record that the current entry of a page has changed."""
    if (confirmation := _confirmation_of(name, new)) or (old and _confirmation_of(name, old)):
        tables.put(CONFIRMATIONS + name.encode(), confirmation)


def check_confirmation(rows: Rows, name: str, entry: Entry | None) -> None:
    """Raise DamagedCatalog unless `entry` (None for a missing page) matches its stored confirmation."""
    if rows.get(CONFIRMATIONS + name.encode()) != _confirmation_of(name, entry):
        raise DamagedCatalog(OUTDATED_ENTRY)


def confirmed_reservations(rows: Rows) -> set[str]:
    """Return the names of the apps' markers."""
    return {key[1:].decode() for key, _ in scan(rows, CONFIRMATIONS + RESERVATIONS_PREFIX.encode())}


def _confirmation_of(name: str, entry: Entry | None) -> bytes | None:
    if entry is None:
        return None
    is_locked = entry.stored_revision is not None and entry.stored_revision.lock is not None
    if is_locked or name.endswith(RULE_SUFFIXES) or name.startswith(RESERVATIONS_PREFIX):
        return entry_checksum(name, entry).to_bytes(4)
    return None
