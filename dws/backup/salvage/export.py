"""Decides which files a salvage writes, and under which names."""

import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import starmap
from pathlib import Path
from typing import Final

from dws.access.basic_auth import states_above
from dws.backup.base.interface import Reporter
from dws.backup.encrypted.scratch import scratch_database
from dws.backup.salvage.folder import OWN, File, Folder, opened_folder
from dws.backup.salvage.inventory import Inventory
from dws.backup.salvage.sources import Sources
from dws.errors import IntegrityError, Refused
from dws.protocol.names import OBJECTS, Kind, kind_of, site_of
from dws.protocol.releases import (
    blob_name,
    is_blob,
    is_state,
    read_manifest,
    read_part,
    read_state,
    state_name,
)

_WRITTEN: Final = """CREATE TABLE IF NOT EXISTS saved.written (
    digest, name, size, modified, PRIMARY KEY (digest, name)) WITHOUT ROWID"""
#: The files of earlier runs that are not current in a newer catalog.
_OUTDATED: Final = f"""SELECT name, x'', size, digest, modified FROM written AS it
    WHERE name NOT GLOB '/{OWN}/*'
    AND NOT EXISTS (SELECT 1 FROM plan WHERE name = it.name AND digest = it.digest)"""


def salvage_files(data: Path, disks: Sequence[Path], target: Path, reporter: Reporter) -> Folder:
    """Write the files of a data directory into `target`, and return the closed folder with its counts."""
    sources = Sources(data, disks, reporter.warn)
    sources.refuse_overlap(target)
    with sources.locked(), opened_folder(target, reporter) as folder, scratch_database() as database:
        database.execute("ATTACH ? AS saved", (os.fsencode(folder.path / OWN / "salvaged.sqlite"),))
        _Export(Inventory(sources, folder, database), folder, database).write()
    return folder


class _Export:
    def __init__(self, inventory: Inventory, folder: Folder, database: sqlite3.Connection) -> None:
        self._inventory, self._folder, self._execute = inventory, folder, database.execute
        self._deployed: set[str] = set()
        self._unreadable: set[str] = set()
        folder.reporter.begin("choose the files", unit="file")
        self._execute(_WRITTEN)
        self._execute("CREATE TABLE plan (name, key, size, digest, modified)")
        database.executemany("INSERT INTO plan VALUES (?, ?, ?, ?, ?)", self._wanted())
        self._execute("CREATE INDEX planned_names ON plan (name)")
        for file in starmap(File, self._execute(_OUTDATED)):
            query = f"SELECT 1 FROM plan WHERE name = '/{OWN}/unconfirmed' || ? AND digest = ?"
            is_unconfirmed = any(self._execute(query, (file.name, file.digest)))
            if name := folder.move_aside(file, "unconfirmed" if is_unconfirmed else "outdated"):
                self._execute("REPLACE INTO written VALUES (?, ?, 0, 0)", (file.digest, name))
        # Even if this run is killed, the next one must know which files it may have written.
        self._execute("INSERT OR IGNORE INTO written SELECT digest, name, size, modified FROM plan")
        database.commit()

    def write(self) -> None:
        folder = self._folder
        count, size_bytes = self._execute("SELECT count(*), total(size) FROM plan").fetchone()
        folder.reporter.begin("salvage", count, int(size_bytes), unit="file")
        # The order of the versions is roughly that on the disk. The character "0" follows "/".
        below = "SELECT 1 FROM plan WHERE name > it.name || '/' AND name < it.name || '0'"
        for *row, is_folder in self._execute(f"SELECT *, EXISTS ({below}) FROM plan AS it ORDER BY key"):
            file = File(*row)
            if kind_of(file.name, file.size) is Kind.FOLDER:
                folder.add_directory(file.name.rpartition("/")[0])
            elif folder.save(file, self._copies(file), is_unfit=is_folder):
                folder.counts.update(files=1, bytes=file.size)
            else:
                is_here = any(self._inventory.copies(file))
                folder.note("missing", f"{file.name} is {'damaged' if is_here else 'not on these disks'}")
            folder.reporter.advance(1, file.size)

    def _copies(self, file: File) -> Iterator[Iterator[bytes]]:
        yield from self._inventory.copies(file)
        # The salvage of another host may have found the content without its name, or under another one.
        query = f"SELECT name FROM written WHERE digest = ? AND name GLOB '/{OWN}/*'"
        for (name,) in self._execute(query, (file.digest,)):
            yield from self._folder.saved_copies(name)

    def _wanted(self) -> Iterator[File]:
        states = [it for it in self._inventory.files() if is_state(it.name)]
        # An inner site comes first, because it hides files of the sites around it.
        for state in sorted(states, key=lambda it: -len(it.name)):
            yield from (self._placed(it, state.name) for it in self._release(state))
        for file in self._inventory.files():
            self._folder.reporter.advance()
            if (kind := kind_of(file.name, file.size)) in OBJECTS:
                yield self._placed(file) if kind is Kind.FILE else file
            elif is_blob(file.name) and self._lacks_names(site_of(file.name)):
                yield file._replace(name=f"/{OWN}/unnamed{site_of(file.name)}/{file.digest.hex()}")
        yield from self._inventory.unlisted()

    def _lacks_names(self, site: str) -> bool:
        return site in self._unreadable or self._inventory.may_lack(state_name(site))

    def _placed(self, file: File, state: str = "") -> File:
        """Move a file aside if a release hides it. `state` is the state page of the file's own site."""
        if next(filter(self._deployed.__contains__, states_above(file.name)), "") == state:
            return file
        self._folder.note("hidden", f"a release hides {file.name}, so it goes to {OWN}/hidden")
        return file._replace(name=f"/{OWN}/hidden{file.name}")

    def _release(self, state: File) -> Iterator[File]:
        """Yield the files of a site's active release, as far as its manifest can be read."""
        site = site_of(state.name)
        self._deployed.add(state.name)
        with self._reading(site):
            release = read_state(self._metadata(state)).current
            if not (release and release.manifest):
                self._deployed.remove(state.name)
                return
            for part in read_manifest(self._metadata(self._blob(site, release.manifest))).parts:
                with self._reading(site):
                    for path, it in read_part(self._metadata(self._blob(site, part))).items():
                        key = self._blob(site, it.digest).key
                        yield File(site + path, key, it.size, it.digest, release.made_at)

    @contextmanager
    def _reading(self, site: str) -> Iterator[None]:
        try:
            yield
        except (IntegrityError, Refused) as error:
            if site not in self._unreadable:
                text = f"file names of the site {site}/: {error}. Its content goes to {OWN}/unnamed"
                self._folder.note("missing", text)
            self._unreadable.add(site)

    def _blob(self, site: str, digest: bytes) -> File:
        return self._inventory.find(name := blob_name(site, digest)) or File(name, b"", 0, digest, 0)

    def _metadata(self, file: File) -> bytes:
        """Read a site's state or manifest. It stays in the folder, because the next host may lack it."""
        kept = file._replace(name=f"/{OWN}/manifests/{file.digest.hex()}")
        if path := self._folder.save(kept, self._copies(file)):
            return path.read_bytes()
        raise IntegrityError("their list is damaged, or is not on these disks")
