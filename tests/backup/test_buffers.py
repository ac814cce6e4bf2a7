"""A backup's buffers fit its part of the host's memory budget."""

import os
import tracemalloc

import pytest

from dws.backup.base import buffers
from dws.backup.encrypted.layout import CHUNK_MAX_BYTES
from dws.backup.encrypted.opening import writing
from dws.backup.stores.directory import DirectoryStore
from dws.protocol.limits import GIB, MIB
from dws.runtime.memory_budget import budget_for
from tests.backup.memory_store import KEY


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
