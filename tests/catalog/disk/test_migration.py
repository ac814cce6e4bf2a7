"""Migrating a catalog of an earlier format. test_earlier_stores.py does so with the files of releases."""

import logging
import re
import shutil
from contextlib import closing

import pytest
from msgspec.structs import replace

from dws.catalog import tables, totals
from dws.catalog.consistency import check_catalog
from dws.catalog.disk import building, freshness, migration
from dws.catalog.disk.catalog_file import FileView
from dws.catalog.disk.catalog_reader import CatalogReader
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.copy_store import CopyStore
from dws.catalog.disk.earlier_formats import EarlierCatalog
from dws.catalog.disk.replay import replayed
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.catalog.tables import DamagedCatalog
from dws.errors import Full
from dws.protocol.extras import pack_extra
from dws.protocol.limits import GIB, MIB
from dws.protocol.messages import Horizon, LivePeriod, Revision, encode
from dws.stores.interface import (
    CatalogHead,
    KnownServer,
    Position,
    RebuildState,
    RememberedBatch,
    SavedTime,
    StoredRevision,
)
from tests.catalog.disk.decisions import NOW, batch_id, loaded, record
from tests.catalog.disk.hashed_catalogs import CLUSTER, DECISION, EPOCH, NONCE, hashed_catalog
from tests.support.launcher.resources import small_disk

SETTING, TAGS = "/_dws/apps/shop", pack_extra({"tag": "new"})
RESTORED = Revision(1, 12, 30.0, earlier=(LivePeriod(10.0, 20.0),))
REPLACED = Revision(2, 2, 20.0, 30.0)
RETAGGED = replace(record("/a"), packed_extra=TAGS)
MIGRATED = [
    record(SETTING),
    RETAGGED,
    StoredRevision("/a", RESTORED),
    record("/new", 13),
    StoredRevision("/a", REPLACED, record("/a", 2)),
]
KINDS = {
    "page": record,
    "expiring": lambda name, version: replace(record(name, version), expires=version),
    "kept": lambda name, version: StoredRevision(
        name, replace(REPLACED, version=version), record(name, version)
    ),
    "marker": lambda name, version: StoredRevision(name, replace(REPLACED, version=version, is_marker=True)),
}


@pytest.fixture
def killed(tmp_path):
    """Return the directory of a killed balancer, which also has a file `replica-map`.

    Its catalog has SETTING, /gone, and two versions of /a. The decisions 11 to 13 are only in its journal:
    they tag and restore the first version of /a, store /new, and remove /gone.
    """
    return hashed_catalog(tmp_path, "killed")


def checked_entries(directory):
    with closing(LmdbCatalogStore(directory)) as store, store.file.rows() as rows:
        check_catalog(replayed(rows))
        assert list(rows.verified())
        return list(store.load())


def refused_mib(directory) -> int:
    """Try a migration without free space, and return the space that it asks for."""
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Full, match="but 0 MiB are free") as caught:
        patch.setattr(migration, "free_disk_bytes", lambda _: 0)
        migration.migrate(directory, GIB)
    assert not list(directory.glob("*migrating*"))
    return int(re.search(r"needs (\d+) MiB", str(caught.value))[1])


def test_kill_after_any_step_loses_nothing(killed, tmp_path, monkeypatch):
    copies = []

    def then_copy(step):
        def call(*arguments):
            step(*arguments)
            copies.append(shutil.copytree(killed, tmp_path / str(len(copies))))

        return call

    steps = [(freshness, "confirm"), (EarlierCatalog, "index_settings"), (FileView, "write")]
    steps += [
        (migration, "build_catalog"),
        (migration, "replace_catalog"),
        (LmdbCatalogStore, "_flush_journal"),
    ]
    with monkeypatch.context() as patch:
        for owner, name in steps:
            patch.setattr(owner, name, then_copy(getattr(owner, name)))
        LmdbCatalogStore(killed).close()
    assert len(copies) > len(steps)
    for directory in [*copies, killed]:
        assert checked_entries(directory) == MIGRATED and freshness.confirmed_at(directory)
        assert not [*directory.glob("*migrating*"), *directory.glob("replica-map")]


def test_reader_applies_the_journal_before_and_after_the_migration(killed):
    refused_mib(killed)
    first = CatalogReader(killed)
    for step in (lambda: None, lambda: migration.migrate(killed, GIB), lambda: checked_entries(killed)):
        step()
        for reader in (first, CatalogReader(killed)):
            assert (reader.decision, reader.settings) == (13, [record(SETTING)])
            assert reader.records(["/a", "/gone", "/new"]) == [(RETAGGED, 30.0), (record("/new", 13), 0.0)]


def test_header_of_a_standby_or_of_a_hosts_copy_is_kept(tmp_path, clock):
    position, horizon, time = Position(b"l" * 16, 7, b"digest"), Horizon(9, [4]), SavedTime(1.0, 2.0, 3.0)
    state, outcome = RebuildState(1.0, 2), RememberedBatch(4, NOW + 1)
    directory = hashed_catalog(tmp_path, "standby")
    with closing(CopyStore(directory, wall_clock=clock)) as store:
        assert store.head == CatalogHead(CLUSTER, EPOCH, NONCE, DECISION, [], False, 8, state, time)
        assert (store.position, store.outcome(batch_id(4))) == (position, outcome)
        assert store.knows_start(EPOCH, NONCE) and not freshness.confirmed_at(directory)
        store.promote()
    origin = CatalogReader(directory).head.rebuild_state.copy
    assert (origin.horizon, origin.decided) == (horizon, {4})


def test_catalog_of_a_standby_that_never_joined_opens_empty(tmp_path):
    with closing(SharedLmdbCatalogStore(hashed_catalog(tmp_path, "never-joined"))) as store:
        assert (store.head.cluster, loaded(store)) == (b"", {})


def test_old_catalog_without_the_newer_fields_is_readable(tmp_path):
    with closing(LmdbCatalogStore(hashed_catalog(tmp_path, "fewer-fields"))) as store:
        assert loaded(store) == {"/a": record("/a")}
        assert (store.head.servers, store.head.last_number) == ([KnownServer(4, b"s" * 16, "web-4")], 4)


@pytest.mark.parametrize("damage", ["malformed", "renamed"])
def test_damaged_record_is_not_migrated(tmp_path, damage):
    with pytest.raises(DamagedCatalog, match="damaged"):
        LmdbCatalogStore(hashed_catalog(tmp_path, damage))


def test_indexes_are_complete_when_the_entries_exceed_all_caches(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "OVERLAY_BYTES", 20_000)
    monkeypatch.setattr(totals, "_CACHED_MAX", 4)
    entries = [[*KINDS.values()][it % 4](f"/{it % 9}/{it}", it * 7 % 20 + 1) for it in range(300)]
    migrated = checked_entries(hashed_catalog(tmp_path, "mixed"))
    assert sorted(map(encode, migrated)) == sorted(map(encode, entries))


def test_long_migration_logs_the_progress_of_each_step(killed, monkeypatch, caplog):
    monkeypatch.setattr(building, "_PROGRESS_S", 0.0)
    with caplog.at_level(logging.INFO, "dws.balancer"):
        migration.migrate(killed, GIB)
    assert set(re.findall(r"migrating the catalog, step (\d) of 3: \d+%", caplog.text)) == {"1", "2", "3"}
    assert "from format 4 to format 5" in caplog.messages[0] and "is migrated" in caplog.messages[-1]


@pytest.mark.parametrize("kind", KINDS)
def test_migration_fits_in_the_space_that_it_asks_for(tmp_path, kind):
    """Each catalog has 2,999 entries of one kind, with names of the length that needs the most space."""
    with small_disk(tmp_path, 128 * MIB) as disk:
        directory = hashed_catalog(disk.directory, kind, f"hashed-catalog-{kind}")
        (reserved := disk.directory / "reserved").write_bytes(bytes((refused_mib(directory) + 1) * MIB))
        disk.fill()
        reserved.unlink()
        migration.migrate(directory, GIB)
