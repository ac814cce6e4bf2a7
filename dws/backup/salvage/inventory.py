"""The current pages of a data directory and the locations of their content, in a database.

The tables in `saved` stay in the output folder, so that the newest catalog of all salvaged hosts decides.
"""

import os
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from io import FileIO
from itertools import chain, groupby, starmap
from operator import attrgetter
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from blake3 import blake3

from dws.backup.salvage.folder import OWN, File, Folder
from dws.backup.salvage.sources import Sources
from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_reader import excerpt, header_of, source_in
from dws.catalog.disk.checks import restore_archive
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.disk.replay import journaled_groups, replayed
from dws.catalog.footprint import decision_footprint
from dws.errors import ConfigError, DwsError, IntegrityError
from dws.protocol.limits import INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Horizon, Record, encode
from dws.protocol.names import Kind, kind_of
from dws.runtime.files.store_directory import ASIDE_NAME, CATALOG_NAME, STORE_NAME
from dws.stores.interface import CatalogEntry, Identity, StoredRevision
from dws.stores.pages.page_files import FILE_NAME, page_path, read_range
from dws.stores.pages.page_reader import RESOURCE_ERRORS
from dws.stores.pages.page_tables import inline_key, record_key, record_key_of
from dws.stores.pages.segment_scan import all_statements, identity_in, slices_at
from dws.stores.pages.segments import EXTENT_BYTES, unpack_extent

#: The origin of the highest versions in the page stores. Each catalog has a higher number.
_STORES: Final = 0
#: The origin of the newest catalog that any run has read.
_NEWEST: Final = -1
_SCHEMA: Final = """
    CREATE TABLE IF NOT EXISTS saved.pages (
        origin, name, key, size, digest, modified, PRIMARY KEY (origin, name)) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS saved.sources (value);
    CREATE TABLE IF NOT EXISTS saved.history (key PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE places (key, store, extent, PRIMARY KEY (key, store, extent)) WITHOUT ROWID;
    CREATE TABLE unnamed (key PRIMARY KEY, size)"""
_ADD: Final = """INSERT INTO pages VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (origin, name) DO UPDATE
    SET (key, size, digest, modified) = (excluded.key, excluded.size, excluded.digest, excluded.modified)
    WHERE excluded.key > key"""
_FILES: Final = "SELECT name, key, size, digest, modified FROM pages WHERE origin = ?"
_KNOWN: Final = """SELECT 1 FROM pages WHERE origin = :origin AND name = :name AND key >= :key
    UNION SELECT 1 FROM history WHERE key = :key"""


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


_Sources = tuple[Head | None, set[Identity], set[bytes]]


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


class Inventory:
    """The pages of the newest usable catalog. Without one, the highest known version of each page."""

    def __init__(self, sources: Sources, folder: Folder, database: sqlite3.Connection) -> None:
        self._stores, self._folder, self._execute = sources.stores, folder, database.execute
        database.executescript(_SCHEMA)
        for number, store in enumerate(self._stores):
            self._read_store(number, store)
        self._identities = {it for store in self._stores if (it := identity_in(store / STORE_NAME))}
        heads: dict[int, Head] = {}
        for origin, directory in enumerate(sources.catalogs, _STORES + 1):
            try:
                heads[origin] = self._read_catalog(origin, directory)
            except IntegrityError as error:
                folder.note("uncertain", f"the catalog in {directory} is unusable: {error}")
        self._servers = {it.server for it in self._identities if heads}
        """The web servers on the hosts whose catalogs have been read."""
        self._head = head = self._keep_newest(heads)
        self._origin = _NEWEST if head else _STORES
        if head is None:
            folder.note(
                "uncertain", "there is no usable catalog, so each file has the highest version found."
                " Removed files, undone changes and failed uploads may appear, and losses go unnoticed",
            )  # fmt: skip
        elif head.is_unconfirmed or any(
            it.cluster == head.cluster and it.decision > head.decision for it in self._identities
        ):
            folder.note("uncertain", "the catalog lacks the latest changes, so removed files may appear")
        elif head.is_replica and not head.servers <= self._servers:
            folder.note("uncertain", "the catalog is only a copy, and another host may have a newer one")
        for store in self._stores:
            if head and store.parent.name == ASIDE_NAME:
                folder.note(
                    "note", f"to also get files that the catalog no longer lists, salvage {store} itself"
                )

    def _keep_newest(self, heads: dict[int, Head]) -> Head | None:
        """Save the newest catalog of this run and the earlier ones, and return its head."""
        for (raw,) in self._execute("SELECT * FROM sources"):
            head, identities, servers = msgspec.msgpack.decode(raw, type=_Sources)
            if head and heads and all(it.cluster != head.cluster for it in heads.values()):
                raise ConfigError(f"{self._folder.path} has files of another cluster; choose a new folder")
            self._identities |= identities
            self._servers |= servers
            heads = heads | {_NEWEST: head} if head else heads
        origin = max(heads, key=lambda it: (heads[it].decision, not heads[it].is_replica), default=_NEWEST)
        self._execute("DELETE FROM pages WHERE origin NOT IN (?, ?)", (_STORES, origin))
        self._execute("UPDATE pages SET origin = ? WHERE origin = ?", (_NEWEST, origin))
        sources = encode((heads.get(origin), self._identities, self._servers))
        self._execute("REPLACE INTO sources (rowid, value) VALUES (1, ?)", (sources,))
        return heads.get(origin)

    def _read_store(self, number: int, store: Path) -> None:
        self._folder.reporter.begin(f"read {store.name}")
        for key, group in groupby(all_statements(store, self._folder.scratch), attrgetter("key")):
            *_, last = statements = list(group)
            # A deleted copy may still be intact, and be the only one of a file that has moved elsewhere.
            for extent in {it.extent for it in statements if it.extent and not it.is_deleted}:
                self._execute("INSERT INTO places VALUES (?, ?, ?)", (key, number, extent))
            if last.is_deleted:
                continue
            if record := next((it.record for it in reversed(statements) if it.record), None):
                self._add(_STORES, record)
            elif len(last.extent) == EXTENT_BYTES:
                self._execute("REPLACE INTO unnamed VALUES (?, ?)", (key, unpack_extent(last.extent)[2]))

    def _read_catalog(self, origin: int, directory: Path) -> Head:
        self._folder.reporter.begin("read the catalog")
        try:
            head = read_catalog(directory / CATALOG_NAME, directory, partial(self._add, origin))
        except IntegrityError as error:
            # What was read names files that the stores may lack, or may hold without a name.
            for file in self._execute(_FILES, (origin,)):
                self._execute(_ADD, (_STORES, *file))
            self._execute("DELETE FROM pages WHERE origin = ?", (origin,))
            if not Archive(directory).snapshot.exists():
                raise
            self._folder.note("note", f"using the archive of the catalog in {directory}: {error}")
            try:
                restore_archive(directory, restored := self._folder.scratch / f"catalog-{origin}")
            except lmdb.Error as failure:
                raise DwsError(f"cannot write {restored}: {failure}; check the free space") from failure
            head = read_catalog(restored, directory, partial(self._add, origin))
        # A balancer that starts without its catalog creates an empty one.
        if head.cluster not in {it.cluster for it in self._identities} and not self._has_content(origin):
            raise IntegrityError("it is empty, or belongs to another cluster")
        return head

    def _has_content(self, origin: int) -> bool:
        return any(any(self.copies(File(*row))) for row in self._execute(_FILES, (origin,)))

    def _add(self, origin: int, entry: Record | bytes) -> None:
        if isinstance(entry, Record):
            key = inline_key(record_key(entry.name, entry.version))
            self._execute(_ADD, (origin, entry.name, key, entry.size, entry.digest, entry.modified))
        else:
            self._execute("REPLACE INTO history VALUES (?)", (entry,))
        self._folder.reporter.advance()

    def files(self) -> Iterator[File]:
        return starmap(File, self._execute(_FILES, (self._origin,)))

    def find(self, name: str) -> File | None:
        return next(starmap(File, self._execute(f"{_FILES} AND name = ?", (self._origin, name))), None)

    def may_lack(self, name: str) -> bool:
        """Return True if this page is not here, and no catalog says that it does not exist."""
        return self._head is None and self.find(name) is None

    def unlisted(self) -> Iterator[File]:
        """Yield the uploads that the catalog may have missed, or without a catalog, the nameless content."""
        if (head := self._head) is None:
            yield from self._unnamed()
            return
        for file in starmap(File, self._execute(_FILES, (_STORES,))):
            is_missed = head.horizon.is_undecided(int.from_bytes(file.key[:8]))
            if head.is_recovered and not is_missed:
                # Its later writes have higher versions than those that only a lost host knew of.
                is_missed = not any(self._execute(_KNOWN, {"origin": _NEWEST, **file._asdict()}))
            if is_missed and kind_of(file.name, file.size) in (Kind.FILE, Kind.RELEASE):
                self._folder.note("unconfirmed", f"an upload of {file.name} goes to {OWN}/unconfirmed")
                yield file._replace(name=f"/{OWN}/unconfirmed{file.name}")
        if self._folder.counts["unconfirmed"] and (
            head.is_replica or head.is_recovered or not self._identities
        ):
            self._folder.note("uncertain", "the unconfirmed uploads may have succeeded")

    def _unnamed(self) -> Iterator[File]:
        for key, size in self._execute("SELECT * FROM unnamed WHERE key NOT IN (SELECT key FROM pages)"):
            file = File(f"/{OWN}/unnamed/{key.hex()}", key, min(size, INLINE_MAX_BYTES), b"", 0)
            if content := b"".join(next(self.copies(file))):
                self._folder.note("unnamed", f"{file.name[1:]} has lost its name, and cannot be verified")
                yield file._replace(digest=blake3(content).digest())
        self._execute("CREATE INDEX IF NOT EXISTS saved.named_keys ON pages (key)")
        for path in (it for store in self._stores for part in store.glob("pages/*") for it in part.glob("*")):
            if parts := FILE_NAME.fullmatch(path.name):
                query = "SELECT 1 FROM pages WHERE key = :key UNION SELECT 1 FROM places WHERE key = :key"
                if not any(self._execute(query, {"key": bytes.fromhex(parts["version"] + parts["page"])})):
                    self._folder.note("unnamed", f"{path} holds a large file without a name; copy it by hand")

    def copies(self, file: File) -> Iterator[Iterator[bytes]]:
        """Yield the unverified content of each copy of a file, in pieces."""
        if file.size <= INLINE_MAX_BYTES:
            query = "SELECT store, extent FROM places WHERE key = ? ORDER BY length(extent) DESC, extent DESC"
            for number, extent in self._execute(query, (file.key,)):
                yield _pieces(self._stores[number], file, extent)
        elif file.key:
            holders = (it for it in self._stores if os.path.exists(page_path(it, record_key_of(file.key))))
            yield from (_pieces(store, file, b"") for store in holders)


def _pieces(store: Path, file: File, extent: bytes) -> Iterator[bytes]:
    try:
        for path, start, end in slices_at(store, record_key_of(file.key), file.size, extent):
            for offset in range(start, end, MIB):
                yield (piece := read_range(path, offset, min(end, offset + MIB)))
                if not piece:
                    return
    except OSError as error:
        # After any other error, the copy fails its checksum and is reported as damaged.
        if isinstance(error, PermissionError) or error.errno in RESOURCE_ERRORS:
            raise
