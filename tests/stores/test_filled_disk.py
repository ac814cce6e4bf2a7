"""The stores on a real file system, whose free blocks another program takes after every step."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.errors import Full
from dws.nodes.balancer import CatalogSpace
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import Action, Revise, Step
from dws.runtime.files.atomic_files import write_atomic
from dws.stores import lmdb_space
from dws.stores.interface import Decision, Remember
from dws.stores.pages.consistency_check import look
from loadgen.drill.disks import SmallDisk
from tests.catalog.disk.decisions import batch_id, decision, loaded, record
from tests.stores.pages.samples import CLUSTER, EPOCH, Opener, blob, codes, dropping, put, storing, verify
from tests.support.launcher.resources import small_disk
from tests.support.waiting import WITHIN_S, until

KEY = "/_dws/config/keys/key"


@pytest.fixture(autouse=True)
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with small_disk(tmp_path, 96 * MIB) as mounted:
        yield mounted


def names(batch: int) -> list[str]:
    return [f"/{batch}/{number:0100}" for number in range(500)]


def upload(batch: int) -> list[Decision]:
    return [decision(batch, [*map(record, names(batch))])]


def test_file_with_a_spare_can_be_replaced_again_and_again(disk: SmallDisk) -> None:
    file = disk.directory / "roster"
    for text in ("first", "a longer one", "third", "last"):
        write_atomic(file, text, mode=0o600, keep_spare=True)
        disk.fill()
        assert (file.read_text(), file.stat().st_mode & 0o777) == (text, 0o600)
    with pytest.raises(OSError, match="No space"):
        write_atomic(file, bytes(MIB))
    assert file.read_text() == "last"


def test_page_store_restarts_and_deletes_pages(disk: SmallDisk, opener: Opener) -> None:
    store = opener()
    store.commit([storing(store, *(blob(name, batch, 9) for name in names(batch))) for batch in range(1, 7)])
    for batch in range(1, 7):
        store.close()
        disk.fill()
        store = opener()
        disk.fill()
        drop = dropping(store, *((name, batch) for name in names(batch)))
        assert codes([*store.commit([drop]), put(store, "/new", batch, 9)]) == ["", "full"]
    assert store.usage().pages == 0 and not (store.path / "reserve").exists()
    disk.empty()
    assert not put(store, "/new", 9, 9).code and (store.path / "reserve").exists()


def test_server_can_register_after_its_reserve_is_used_up(disk: SmallDisk, opener: Opener) -> None:
    store, version = opener(), 1
    disk.fill()
    for size_bytes in (200 * KIB, 4 * KIB, 1):
        while not put(store, KEY, version, size_bytes).code:
            version += 1
            disk.fill()
    store = opener()
    disk.fill()
    for epoch in range(EPOCH, EPOCH + 100):
        assert codes(store.commit([Remember(CLUSTER, epoch, 5, 0)])) == [""]
    assert version > 20 and all(verify(store, KEY, each) for each in range(1, version))


def test_torn_write_in_the_reserve_is_cleared_in_place(disk: SmallDisk, opener: Opener) -> None:
    opener().close()
    disk.fill()
    store = opener()
    assert not put(store, KEY, 1, 10 * KIB).code
    store.close()
    segment = max((store.path / "segments").iterdir())
    intact = segment.read_bytes()
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), b"half of a frame", 20 * KIB)
    assert not look(store.path, 5.0).fault
    assert segment.read_bytes() == intact and len(intact) == 4 * MIB


def test_consistency_check_does_not_mistake_a_full_disk_for_damage(disk: SmallDisk, opener: Opener) -> None:
    store = opener(clock=lambda: 0.0)
    index = store.path / "store.mdb"
    without_preallocation = index.read_bytes()[: 128 * KIB]
    store.commit([storing(store, *(blob(name, batch, 9) for name in names(batch))) for batch in (1, 2)])
    store.close()
    index.write_bytes(without_preallocation)
    disk.fill()
    result = look(store.path, 5.0)
    assert not result.fault and "free some space" in result.refused


def test_catalog_restarts_without_preallocation_and_its_write_waits_for_space(disk: SmallDisk) -> None:
    path, purge = disk.directory / "catalog", Revise(batch_id(1), 1, [Step(Action.PURGE, "/a", 1)], 1.0, 0)
    with closing(LmdbCatalogStore(path)) as store:
        disk.fill()
        with pytest.raises(Full):
            for batch in range(1, 200):
                store.commit(upload(batch), store.head.epoch)
    disk.fill()
    with closing(LmdbCatalogStore(path)) as store, ThreadPoolExecutor() as pool:
        assert batch > 10 and len(loaded(store)) == 500 * (batch - 1)
        with closing(CatalogSpace(store)) as space:
            assert space.refusal(purge) is None
            uploads = [each for more in range(20) for each in upload(batch + more)]
            write = pool.submit(space.retrying(store.commit), uploads, store.head.epoch)
            until(lambda: space.refusal(purge), "the write waits")
            disk.empty()
            write.result(WITHIN_S)
            assert space.refusal(purge) is None


def test_catalog_shrinks_on_a_disk_without_a_free_block(disk: SmallDisk, monkeypatch) -> None:
    monkeypatch.setattr(lmdb_space, "SETTLE_S", 0)
    with closing(LmdbCatalogStore(disk.directory / "catalog")) as store:
        store.commit([each for batch in range(1, 50) for each in upload(batch)], 1)
        store.commit([decision(50 + batch, removes=names(batch)) for batch in range(2, 50)], 1)

        def has_shrunk() -> bool:
            disk.fill()
            store.tidy()
            return (store.path / "catalog.mdb").stat().st_size < 12 * MIB

        assert not has_shrunk()
        until(has_shrunk, "the catalog is small")
        disk.fill()
        store.commit(upload(200), 1)
        assert sorted(loaded(store)) == names(1) + names(200)
