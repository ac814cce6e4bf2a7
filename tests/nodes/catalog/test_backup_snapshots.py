"""The snapshots that a balancer serves to backups."""

from contextlib import closing

import pytest

from dws.catalog.disk.replay import replayed
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.catalog.layout import PAGES
from dws.catalog.tables import DamagedCatalog
from dws.nodes.catalog import backup_snapshots
from dws.nodes.catalog.backup_snapshots import IDLE_S, SNAPSHOTS_MAX, BackupSnapshots, snapshot_entries
from dws.protocol.messages import ReadSnapshot, SnapshotPart
from tests.catalog.disk.test_shared_catalog_store import STEPS, names
from tests.support.waiting import until

NOT_READY = SnapshotPart(0, 0, [])


@pytest.fixture
def store(tmp_path):
    with closing(SharedLmdbCatalogStore(tmp_path)) as opened:
        opened.take_in(STEPS[:2])
        yield opened


@pytest.fixture
def snapshots(store, monkeypatch):
    monkeypatch.setattr(backup_snapshots, "LIST_MAX_ENTRIES", 1)
    with closing(BackupSnapshots(store)) as opened:
        yield opened


def read(snapshots, number, part=0):
    request = ReadSnapshot(number.to_bytes(16), part)
    return until(lambda: (reply := snapshots.answer(request, 0, 0.0)) != NOT_READY and reply, "it is ready")


def test_later_decisions_do_not_change_a_snapshot(store, snapshots):
    before, first = names(store), read(snapshots, 1)
    store.take_in(STEPS[2:])
    assert read(snapshots, 2).decision == 3
    entries = [it for part in range(first.parts) for it in read(snapshots, 1, part).entries]
    assert {it.record.name: it.record.version for it in entries} == before != names(store)


def test_snapshot_waits_for_a_store_that_lacks_acknowledged_writes(store, snapshots):
    assert snapshots.answer(ReadSnapshot(bytes(16)), 3, 0.0) == NOT_READY
    assert read(snapshots, 1).decision == 1
    store.take_in(STEPS[2:])
    assert read(snapshots, 0).decision == 3


def test_further_snapshots_wait_until_one_is_read_or_expires(snapshots):
    for number in range(SNAPSHOTS_MAX):
        read(snapshots, number)
    assert snapshots.answer(ReadSnapshot((99).to_bytes(16)), 0, 0.0) == NOT_READY
    assert read(snapshots, 99, 1).code == "stale"
    read(snapshots, 0, 1)
    assert read(snapshots, 99).entries
    snapshots.expire(IDLE_S)
    assert read(snapshots, 1, 1).code == "stale"


def test_missing_entry_fails_the_snapshot(store):
    with store.snapshot() as rows:
        catalog = replayed(rows)
        catalog.tables.put(PAGES + b"/a", None)
        with pytest.raises(DamagedCatalog):
            list(snapshot_entries(catalog, lambda: True, with_versions=False))
