"""Reading the catalog that a killed balancer has left behind."""

import mmap
import os
import shutil
from contextlib import closing
from io import FileIO
from random import Random

import pytest

from dws.catalog.disk.catalog_file import ROWS
from dws.catalog.disk.catalog_reader import CatalogReader
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.layout import PAGES
from dws.errors import Unavailable
from dws.runtime.files.checked_files import evict_from_cache
from dws.runtime.files.store_directory import CATALOG_NAME, installation_lock
from dws.stores.lmdb_snapshot import databases_in
from tests.catalog.disk.decisions import decision, loaded, record
from tests.catalog.disk.hashed_catalogs import hashed_catalog

SETTINGS = ["/_dws/config/buckets/a", "/_dws/config/domains/a.test", "/_dws/apps/shop"]
NAMES = [*SETTINGS, "/a", "/a/_headers", "/b/_dws/config/x", "/_dws/audit/1"]


@pytest.mark.parametrize("seed", range(4))
def test_reader_sees_every_committed_change_whether_or_not_it_was_checkpointed(tmp_path, seed):
    rng, model = Random(seed), {}
    with closing(LmdbCatalogStore(tmp_path / "live")) as store:
        for number in range(1, 13):
            removed, *names = rng.sample(NAMES, 3)
            puts = {name: record(name, number) for name in names}
            store.commit([decision(number, list(puts.values()), [removed])], store.head.epoch)
            model = {name: it for name, it in (model | puts).items() if name != removed}
            if rng.random() < 0.4:
                loaded(store)
            reader = CatalogReader(shutil.copytree(store.path, tmp_path / "killed", dirs_exist_ok=True))
            assert reader.decision == number
            assert {it.name: it for it, _ in reader.records(NAMES)} == model
            assert {it.name: it for it in reader.settings} == {
                it: model[it] for it in SETTINGS if it in model
            }


def test_catalog_of_an_earlier_format_with_a_stale_index_is_refused_until_it_is_indexed(tmp_path):
    directory = hashed_catalog(tmp_path, "stale-index")
    with pytest.raises(Unavailable, match="another dws version"):
        CatalogReader(directory)
    LmdbCatalogStore(directory).close()
    assert CatalogReader(directory).settings == [record(SETTINGS[1])]


def test_missing_catalog_is_unavailable(tmp_path):
    with pytest.raises(Unavailable):
        CatalogReader(tmp_path)
    assert not list(tmp_path.iterdir())


def test_reader_needs_no_lock_of_the_directory(tmp_path):
    LmdbCatalogStore(tmp_path).close()
    with installation_lock(tmp_path):
        assert CatalogReader(tmp_path).records(["/a"]) == []


def test_reader_waits_for_cold_blocks(tmp_path):
    with closing(LmdbCatalogStore(tmp_path)) as store:
        store.commit([decision(1, [record("/a")])], store.head.epoch)
    evict_from_cache(tmp_path / CATALOG_NAME)
    assert CatalogReader(tmp_path).records(["/a"]) == [(record("/a"), 0.0)]


def test_truncated_catalog_is_unavailable_and_does_not_crash_the_reader(tmp_path):
    LmdbCatalogStore(tmp_path).close()
    os.truncate(tmp_path / CATALOG_NAME, 2 * mmap.PAGESIZE)
    with pytest.raises(Unavailable, match="missing"):
        CatalogReader(tmp_path)


@pytest.mark.parametrize("offset", [7, 17], ids=["block number", "place of another row"])
def test_damage_in_a_block_hides_no_row_that_is_intact(tmp_path, offset):
    pages = [record(f"/page-{number:03}") for number in range(1000)]
    with closing(LmdbCatalogStore(tmp_path)) as store:
        store.commit([decision(1, pages)], store.head.epoch)
    data = bytearray((file := tmp_path / CATALOG_NAME).read_bytes())
    with FileIO(file) as opened:
        leaf = databases_in(opened)[ROWS].leaf_for(PAGES + b"/page-150", [])
    last = leaf.key_at(leaf.nodes[-1])[1:].decode()
    data[data.index(leaf.data) + offset] ^= 0x80
    file.write_bytes(data)
    assert CatalogReader(tmp_path).records([last]) == [(record(last), 0.0)]


def test_reader_starts_again_if_the_writer_overtakes_it(tmp_path, monkeypatch):
    with closing(LmdbCatalogStore(tmp_path)) as store:

        def commit_twice_first(self):
            monkeypatch.undo()
            for number in (1, 2):
                store.commit([decision(number, [record("/a", number)])], store.head.epoch)
                loaded(store)
            self.verify_header()

        monkeypatch.setattr(LmdbRows, "verify_header", commit_twice_first)
        assert CatalogReader(tmp_path).records(["/a"]) == [(record("/a", 2), 0.0)]
