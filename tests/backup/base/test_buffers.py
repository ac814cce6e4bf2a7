"""A backup's buffers fit its part of the host's memory budget."""

import os
import tracemalloc

import pytest
from msgspec.structs import replace

from dws.backup.base import buffers
from dws.backup.base.buffers import CHUNK_MAX_BYTES
from dws.backup.encrypted.reader import reading
from dws.backup.encrypted.writer import writing
from dws.backup.stores.directory import DirectoryStore
from dws.protocol.limits import GIB, MIB
from dws.runtime.memory_budget import budget_for
from tests.backup.memory_store import KEY, MemoryStore, back_up, entry_of


@pytest.mark.parametrize(
    ("memory_bytes", "pack_mib", "transfers"),
    [(256 * MIB, 4, 1), (GIB, 8, 2), (2 * GIB, 16, 3), (64 * GIB, 16, 3)],
)
def test_packs_and_transfers_grow_with_the_memory(memory_bytes, pack_mib, transfers):
    sizes = buffers.buffers_for(budget_for(memory_bytes).backup_bytes)
    assert (sizes.pack_bytes, sizes.transfers) == (pack_mib * MIB, transfers)


def test_packing_stays_within_the_budget_of_a_small_host(tmp_path, monkeypatch):
    budget = budget_for(512_000_000)
    monkeypatch.setattr(buffers, "own_budget", lambda: budget)
    with writing(DirectoryStore(tmp_path), KEY.write_key()) as writer:
        tracemalloc.start()
        try:
            for _ in range(10):
                writer.add(os.urandom(CHUNK_MAX_BYTES))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < budget.backup_bytes


@pytest.mark.parametrize(
    ("sizes", "lengths"),
    [([1] * 1001, [1000, 1]), ([3 * MIB // 2] * 5, [2, 2, 1]), ([0, CHUNK_MAX_BYTES + 1, 0, 0], [1, 1, 2])],
)
def test_batches_of_a_restore_are_bounded_and_a_stream_is_alone(monkeypatch, sizes, lengths):
    monkeypatch.setattr(buffers, "own_budget", lambda: budget_for(GIB))
    batches = buffers.in_batches(sizes, lambda size: replace(entry_of("/a", b""), size=size))
    assert list(map(len, batches)) == lengths


def test_neighbouring_files_share_a_request_and_damaged_ones_are_left_out():
    store, pages = MemoryStore(), {f"/{number:02}": os.urandom(400_000) for number in range(12)}
    backup = back_up(store, pages).chosen()
    contents = {entry_of(*page).digest: page[1] for page in pages.items()}
    with reading(store, KEY) as reader:
        reader.select(backup)
        store.requests = 0
        assert reader.read_many(contents) == contents and store.requests == 2
        pack = store.names("packs/")[0]
        store.objects[pack] = store.objects[pack][:-1]
        assert len(reader.read_many(contents)) == 11
