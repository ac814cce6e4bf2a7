"""The table of current versions, by page name. Python sorts names by code point, as UTF-8 sorts by byte.

Each entry that protects something has a second row: a rule file, an app's marker or a lock. After a lost or
misdirected write, a disk block can hold an earlier version of its rows, with valid checksums. A full check
finds that, but too late for a password or a lock. The *confirmation* of such an entry is its checksum in
another table. The two rows are in different blocks, unless the catalog has very few pages.
"""

from collections.abc import Iterator
from typing import Final

from dws.catalog.entries import Entry, decode_entry, decode_record_fields, entry_checksum
from dws.catalog.layout import CONFIRMATIONS, PAGES, SITES, position_of
from dws.catalog.placement_groups import DiskPlacementGroups, MemberKind
from dws.catalog.tables import DamagedCatalog, Rows, Tables, scan
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.messages import Record, encode
from dws.protocol.names import RESERVATIONS_PREFIX
from dws.protocol.releases import state_name

#: A folder name plus this suffix sorts after every name in the folder, since no name can be that long.
AFTER_FOLDER: Final = "\U0010ffff" * (NAME_MAX_BYTES // 4)
SITE_STATE: Final = state_name("")
#: The most rows that a listing reads at once.
_LISTED_ROWS: Final = 100
#: The memory of a cached entry's Python objects, without their content.
_OBJECTS_BYTES: Final = 600

#: This list is part of the catalog's format: adding a suffix would make existing catalogs look damaged.
RULE_SUFFIXES: Final = ("/_headers", "/_redirects", "/netlify.toml", state_name(""))
OUTDATED_ENTRY: Final = "the catalog is damaged: an entry is outdated or missing"


class _Cache(dict[str, Entry | None]):
    """Recent entries and missing names. A write asks for each name several times, as do visitors."""

    def __init__(self, tables: Tables, groups: DiskPlacementGroups, max_bytes: int) -> None:
        self._tables = tables
        self._groups = groups
        self._max_bytes = max_bytes
        self._size_bytes = 0

    def __missing__(self, name: str) -> Entry | None:
        raw = self._tables.get(PAGES + name.encode())
        entry = decode_entry(raw) if raw else None
        if entry is not None:
            # After a lost write, a block can hold a removed or replaced entry with a valid checksum.
            placed = self._groups.find(entry.version, position_of(name, entry.version))
            if placed is None or placed[0].kind is MemberKind.KEPT:
                raise DamagedCatalog(OUTDATED_ENTRY)
        if name.endswith(RULE_SUFFIXES):
            check_confirmation(self._tables, name, entry)
        return self.keep(name, entry, raw)

    def keep(self, name: str, entry: Entry | None, raw: bytes | None) -> Entry | None:
        self._size_bytes += _OBJECTS_BYTES + len(name) + len(raw or b"")
        if self._size_bytes > self._max_bytes:
            self._size_bytes = 0
            self.clear()
        self[name] = entry
        return entry


class CurrentPages:
    def __init__(self, tables: Tables, groups: DiskPlacementGroups, cache_bytes: int) -> None:
        self._tables = tables
        self._cache = _Cache(tables, groups, cache_bytes)
        self.get = self._cache.__getitem__
        """Returns the entry of a page, or None if the page does not exist."""

    def __contains__(self, name: str) -> bool:
        return self.get(name) is not None

    def put(self, name: str, old: Entry | None, entry: Entry | None) -> None:
        """Replace the entry `old` of a page. None stands for a page that does not exist."""
        _update_confirmation(self._tables, name, old, entry)
        raw = None if entry is None else encode(entry)
        self._tables.put(PAGES + name.encode(), raw)
        self._cache.keep(name, entry, raw)
        if name.endswith(SITE_STATE):
            self._tables.put(SITES + name.encode(), None if entry is None else b"")

    def site_states(self, prefix: str, after: str) -> Iterator[Record]:
        """Yield the records that `scan` would find, if their names end with SITE_STATE."""
        for key, _ in scan(self._tables, SITES, *name_range(prefix, after)):
            if entry := self.get(name := key[1:].decode()):
                yield entry.record(name)

    def scan(self, prefix: str = "", after: str = "") -> Iterator[tuple[str, Entry]]:
        """Yield the pages whose names start with `prefix` and follow `after`, in order."""
        for key, raw in scan(self._tables, PAGES, *name_range(prefix, after)):
            yield key[1:].decode(), decode_entry(raw)

    def listing(
        self, prefix: str, after: str, delimiter: str, hidden: tuple[str, ...]
    ) -> Iterator[Record | str]:
        """Yield the records that `scan` would find, but only the name of each folder up to the delimiter.

        A folder costs one search, whatever its size. So does each prefix in `hidden`, which is left out.
        """
        start, end = (PAGES + key for key in name_range(prefix, after))
        count = 1
        while rows := self._tables.read(start, end, count):
            start, count = rows[-1][0] + b"\0", min(4 * count, _LISTED_ROWS)
            for key, raw in rows:
                name = key[1:].decode()
                at = name.find(delimiter, len(prefix)) if delimiter else -1
                folder = name[: at + len(delimiter)] if at >= 0 else ""
                if hidden and (folder or name).startswith(hidden):
                    folder = next(filter(name.startswith, hidden))
                elif not folder:
                    yield decode_record_fields(raw).record(name)
                    continue
                elif folder > after:
                    yield folder
                start, count = b"%b%b\xff" % (PAGES, folder.encode()), 1
                break


def name_range(prefix: str, after: str) -> tuple[bytes, bytes]:
    """Return the first key and the end of the keys of the names with `prefix` that follow `after`."""
    # A NUL follows the name in the keys of a history, and UTF-8 never has the byte 255.
    start = max(prefix.encode(), after.partition("\0")[0].encode() + b"\1")
    return start, start if "\0" in prefix else prefix.encode() + b"\xff"


def _update_confirmation(tables: Tables, name: str, old: Entry | None, new: Entry | None) -> None:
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
