"""Encrypted backups against a simple model, with kills and damaged objects."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest
import zstandard

from dws.backup.base.buffers import own_buffers
from dws.backup.base.interface import Retention
from dws.backup.encrypted import lists, packer, reader
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.encrypted.reader import reading
from dws.backup.encrypted.writer import writing
from dws.backup.stores.interface import DefaultRetention, StoreError
from dws.backup.verify import find_damage
from dws.errors import ConfigError, IntegrityError, NotAllowed
from tests.backup.memory_store import (
    KEY,
    MemoryStore,
    Warnings,
    back_up,
    backups_in,
    entry_of,
    restored,
    stage,
)

DAY_S = 86_400
SIZES = (0, 1, 30, 99, 100, 399, 400, 401, 800, 3000)


@pytest.fixture
def small_objects(monkeypatch):
    """Make a few kilobytes span many chunks, packs and lists."""
    for module in (packer, reader):
        monkeypatch.setattr(module, "CHUNK_MAX_BYTES", 400)
        monkeypatch.setattr(module, "SHARED_BLOCK_BYTES", 100)
    monkeypatch.setattr(packer, "own_buffers", lambda: own_buffers()._replace(pack_bytes=2500))
    monkeypatch.setattr(lists, "_LIST_BYTES", 2000)
    monkeypatch.setattr(lists, "_REUSED_MIN_LINES", 2)
    monkeypatch.setattr(lists, "_SEGMENT_LINES", 3)


def some_pages(seed):
    random = Random(seed)
    return {f"/shop/{size}": random.randbytes(size) for size in SIZES}


def damage_in(store):
    with reading(store, KEY) as archive:
        return list(find_damage(archive, archive.backups(), Warnings()))


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=pytest.mark.release) for it in range(1, 6))])
def test_every_backup_restores_after_random_changes_kills_and_pruning(small_objects, seed):
    random, store, pages, model = Random(seed), MemoryStore(), {}, {}
    for _ in range(15):
        for _ in range(random.randrange(10)):
            name, other = (
                f"/{random.randrange(3)}/{random.randrange(6)}",
                random.choice([b"", *pages.values()]),
            )
            pages[name] = random.choice([b"", other]) + random.randbytes(random.choice(SIZES))
            if random.random() < 0.2:
                del pages[name]
        store.changes_left = random.randrange(30)
        with suppress(StoreError):
            back_up(store, pages, keep=random.randrange(4))
        store.restart()
        for backup in backups_in(store):
            assert restored(store, backup) == model.setdefault(backup, dict(pages))
    assert len(model) > 3
    back_up(store, {}, keep=1)
    assert store.names("packs/", "lists/", "journal/", "locks/") == []


def test_a_kill_at_any_request_leaves_all_listed_backups_whole(small_objects):
    first, old, new = MemoryStore(), some_pages(1), some_pages(2)
    name = back_up(first, old).chosen()
    for changes in count():
        store = MemoryStore(first.objects)
        store.changes_left = changes
        with suppress(StoreError):
            back_up(store, new, keep=1)
        assert damage_in(store) == []
        for backup in backups_in(store):
            assert restored(store, backup) == (old if backup == name else new)
        if store.changes_left >= 0:
            break
    assert changes > 20 and name not in backups_in(store)


def test_an_interrupted_backup_resumes_within_a_large_page(small_objects):
    store, pages = MemoryStore(), {"/large": Random(1).randbytes(40_000)}
    store.changes_left = 36
    with pytest.raises(StoreError):
        back_up(store, pages)
    store.restart()
    del store.objects[store.names("packs/")[0]]
    assert 0 < back_up(store, pages).new_bytes < 20_000
    assert restored(store) == pages


def test_pruning_spares_the_packs_of_an_interrupted_backup():
    store = MemoryStore()
    for _ in range(2):
        back_up(store, {})
    store.changes_left = 3  # the lock, the pack and its journal entry
    with pytest.raises(StoreError):
        back_up(store, {"/a": b"a"})
    store.restart()
    with writing(store, KEY.write_key()) as writer:
        assert writer.keep(Retention(last=1)) == 1
    assert back_up(store, {"/a": b"a"}).new_bytes == 0


def test_small_pages_are_packed_and_only_changes_are_uploaded():
    random, store = Random(1), MemoryStore()
    pages = {f"/shop/{number}": random.randbytes(20) for number in range(5000)}
    back_up(store, pages)
    assert store.requests <= len(pages) / 100
    first_bytes = store.uploaded_bytes
    pages |= {name: random.randbytes(20) for name in random.sample(sorted(pages), 50)}
    back_up(store, pages)
    assert store.uploaded_bytes - first_bytes < 0.05 * first_bytes


def test_a_restore_of_one_folder_downloads_little_else(small_objects):
    random, store = Random(1), MemoryStore()
    pages = {f"/{folder}/{it}": random.randbytes(50) for folder in range(50) for it in range(8)}
    back_up(store, pages | {"/_headers": b"guard", "/_dws/config/a": b""})
    store.downloaded_bytes = 0
    assert restored(store, prefixes=["/7"]).keys() == {"/_headers", "/_dws/config/a"} | {
        f"/7/{it}" for it in range(8)
    }
    assert store.downloaded_bytes < 0.1 * sum(map(len, store.objects.values()))


def test_a_mostly_unused_pack_is_replaced():
    random, store = Random(1), MemoryStore()
    back_up(store, {"/stays": b"small", "/goes": random.randbytes(100_000)})
    for _ in range(2):
        back_up(store, {"/stays": b"small"}, keep=1)
    assert sum(map(len, store.objects.values())) < 5000
    assert restored(store) == {"/stays": b"small"}


@pytest.mark.parametrize("folder", ["packs/", "lists/", "snapshots/"])
@pytest.mark.parametrize("cause", ["missing", "truncated", "altered"])
def test_damage_is_reported_and_does_not_affect_other_backups(small_objects, folder, cause):
    store, old = MemoryStore(), some_pages(1)
    first, before = back_up(store, old).chosen(), set(store.objects)
    second = back_up(store, new := old | {"/new": Random(2).randbytes(1000)}).chosen()
    assert damage_in(store) == []
    data = store.objects.pop(name := min(set(store.names(folder)) - before))
    if cause != "missing":
        store.objects[name] = data[:-1] + (bytes([data[-1] ^ 1]) if cause == "altered" else b"")
    [damage] = damage_in(store)
    assert damage.backup == second and cause in damage.text and name.removeprefix(folder) in damage.text
    assert restored(store, first) == old
    is_deleted_backup = (folder, cause) == ("snapshots/", "missing")
    assert back_up(store, new, verify=True).unrepaired() == ([] if is_deleted_backup else [name])
    assert restored(store) == new


def test_each_run_reads_back_a_sample_and_checks_all_sizes(small_objects):
    store = MemoryStore()
    back_up(store, {"/a": b"a"})
    [pack] = store.names("packs/")
    store.objects[pack] = store.objects[pack][::-1]
    pages = {"/a": b"a", "/large": Random(1).randbytes(20_000)}
    writer = back_up(store, pages, keep=1)
    assert (writer.damaged, writer.unrepaired()) == ([pack], [])
    for name in (packs := store.names("packs/")):
        del store.objects[name]
    assert sorted(back_up(store, pages).damaged) == packs
    assert restored(store) == pages


@pytest.mark.parametrize("folder", ["packs/", "lists/"])
def test_a_store_that_corrupts_uploads_gets_no_snapshot(monkeypatch, folder):
    store = MemoryStore()
    put = store.put
    monkeypatch.setattr(store, "put", lambda name, data: put(name, data[::-1] if folder in name else data))
    with pytest.raises(IntegrityError, match="does not return what was just uploaded"):
        back_up(store, {"/a": b"a"})
    assert store.names("snapshots/", "journal/") == []


def test_swapped_snapshots_and_forged_blocks_are_detected(monkeypatch):
    store = MemoryStore()
    first, second = back_up(store, {"/a": b"1"}).chosen(), back_up(store, {"/a": b"2"}).chosen()
    store.objects[f"snapshots/{second}"] = store.objects[f"snapshots/{first}"]
    get, forged = store.get, KEY.write_key().encrypt(zstandard.compress(b"3"))
    monkeypatch.setattr(store, "get", lambda name, *span: forged if "packs/" in name else get(name, *span))
    for backup, cause in ((first, "holds other content"), (second, "altered")):
        with pytest.raises(IntegrityError, match=cause):
            restored(store, backup)


def test_pruning_deletes_nothing_while_a_kept_snapshot_is_damaged():
    store = MemoryStore()
    names = [back_up(store, {"/a": data}).chosen() for data in (b"1", b"2")]
    store.objects[f"snapshots/{names[1]}"] = b""
    before = set(store.objects)
    with pytest.raises(IntegrityError, match="is damaged"):
        back_up(store, {}, keep=2)
    assert before <= store.objects.keys()


def test_pruning_spares_the_last_backup_of_an_unreadable_page():
    store = MemoryStore()
    good = back_up(store, {"/a": b"1"}).chosen()
    with writing(store, KEY.write_key()) as writer:
        writer.prepare(Warnings(), verify=False)
        head, end = writer.write_manifest("00", iter([entry_of("/a", b"2")]))
        end.unreadable = 1
        writer.finish(head, end)
        assert writer.keep(Retention(last=1)) == 0
    assert restored(store, good) == {"/a": b"1"}


def test_a_backup_is_not_published_if_a_reused_pack_disappears():
    store = MemoryStore()
    back_up(store, {"/a": b"a"})
    with writing(store, KEY.write_key()) as writer:
        writer.prepare(Warnings(), verify=False)
        store.delete(store.names("packs/"))
        with pytest.raises(IntegrityError, match="was deleted or changed meanwhile"):
            writer.finish(*stage(writer, {"/a": b"a"}))


def test_another_key_can_neither_read_nor_write():
    store, other = MemoryStore(), RecoveryKey.generate()
    back_up(store, {"/a": b"a"})
    before = dict(store.objects)
    with pytest.raises(NotAllowed, match=f"wrong recovery key: .* {KEY.write_key().id}"):
        restored(store, key=other)
    with writing(store, KEY.write_key()), pytest.raises(NotAllowed, match="wrong recovery key"):
        back_up(store, {}, keep=1, key=other)
    assert store.objects == before


def test_foreign_files_block_the_first_backup_and_are_never_pruned():
    with pytest.raises(ConfigError, match="not empty"):
        back_up(MemoryStore({"snapshots/of-another-tool": b"x"}), {})
    back_up(store := MemoryStore(), {"/a": b"a"})
    store.put("packs/notes.txt", b"mine")
    back_up(store, {}, keep=1)
    assert store.names("packs/") == ["packs/notes.txt"]


def test_all_objects_stay_locked_for_the_period_after_each_backup():
    store, pages, horizons = MemoryStore(), {}, set()
    store.retention = DefaultRetention("COMPLIANCE", 30 * DAY_S)
    for day in range(20):
        store.now += DAY_S
        pages[f"/{day}"] = b"%d" % day
        back_up(store, pages, keep=5)
        [until] = {store.locked_until[name] for name in store.names("packs/", "lists/", "snapshots/")}
        assert 30 * DAY_S <= until - store.now < 38 * DAY_S
        horizons.add(until)
    assert len(horizons) == 3


def test_scattered_changes_do_not_add_runs_to_a_snapshot_without_limit(monkeypatch):
    monkeypatch.setattr(lists, "_RUNS_MAX", 10)
    store, pages, runs = MemoryStore(), {f"/shop/{it:03}": b"old" for it in range(200)}, []
    for changed in ([], list(pages)[::5], []):
        pages |= dict.fromkeys(changed, b"new")
        runs.append(len(back_up(store, pages)._lists.runs))
        assert restored(store) == pages
    assert runs == [1, 11, 1]
