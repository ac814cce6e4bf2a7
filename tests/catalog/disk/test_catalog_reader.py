"""Reading the catalog that a killed balancer has left behind."""

import shutil
from contextlib import closing
from random import Random

import pytest

from dws.catalog.disk.catalog_reader import CatalogReader
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.errors import Unavailable
from dws.runtime.files.installation_lock import installation_lock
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
            # LMDB does not allow one process to open a file twice.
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


def test_missing_catalog_and_one_that_is_being_replaced_are_unavailable(tmp_path):
    with pytest.raises(Unavailable):
        CatalogReader(tmp_path)
    assert not list(tmp_path.iterdir())
    LmdbCatalogStore(tmp_path).close()
    reader = CatalogReader(tmp_path)
    with installation_lock(tmp_path), pytest.raises(Unavailable):
        reader.records(["/a"])
    assert reader.records(["/a"]) == []
