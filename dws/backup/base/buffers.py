"""How a backup or a restore divides its part of the host's memory budget among its buffers."""

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple, TypeVar

from dws.backup.base.manifest import BackupEntry
from dws.protocol.extras import pack_extra
from dws.protocol.limits import BATCH_MAX_PAGES, BATCH_METADATA_MAX_BYTES, GIB, MIB
from dws.runtime.memory_budget import budget_for, own_budget

#: Larger content is split into chunks of this size, and is restored as a stream. No block is larger.
CHUNK_MAX_BYTES: Final = 4 * MIB
_BATCH_MAX_VERSIONS: Final = 2 * BATCH_MAX_PAGES

_Item = TypeVar("_Item")


class Buffers(NamedTuple):
    """The sizes of the buffers. The rest of the budget is for the chunk that is compressed and encrypted.

    Attributes:
        pack_bytes: The size from which a pack is uploaded.
        transfers: The number of packs that are uploaded, or of chunks that are downloaded, in the background.
        group_bytes: The size of the small pages that are read from the cluster at once.
        batch_bytes: The size of the small pages that are read from a backup at once.
        batches: The number of such batches, or of large pages, that a restore stores at the same time. As
            many further batches are read meanwhile.
        index_bytes: The cache of the temporary index.
        blocks_bytes: A restore's cache of blocks with small pages.
        releases_memory: Whether freed memory goes back to the kernel after each pack. Keeping it is faster.
    """

    pack_bytes: int
    transfers: int
    group_bytes: int
    batch_bytes: int
    batches: int
    index_bytes: int
    blocks_bytes: int
    releases_memory: bool


def buffers_for(budget_bytes: int) -> Buffers:
    eighth_bytes = min(budget_bytes // 8, 16 * MIB)
    return Buffers(
        pack_bytes=eighth_bytes,
        transfers=max(1, min(budget_bytes // (32 * MIB), 3)),
        group_bytes=eighth_bytes,
        batch_bytes=eighth_bytes // 2,
        batches=max(2, min(budget_bytes // (16 * MIB), 4)),
        index_bytes=budget_bytes // 16,
        blocks_bytes=min(budget_bytes // 2, 64 * MIB),
        releases_memory=budget_bytes <= 64 * MIB,
    )


def own_buffers() -> Buffers:
    """Return the buffer sizes that fit the memory of this machine, container or systemd unit."""
    # A computer with macOS or Windows is never a small host, so it gets the full sizes.
    budget = own_budget() if sys.platform == "linux" else budget_for(4 * GIB)
    return buffers_for(budget.backup_bytes)


def in_batches(
    items: Iterable[_Item],
    entry_of: Callable[[_Item], BackupEntry],
    count_versions: Callable[[_Item], int] = lambda item: 1,
) -> Iterator[list[_Item]]:
    """Split pages into batches that fit in memory and in one put, which has one copy count."""
    batch: list[_Item] = []
    batch_bytes, total_bytes, metadata_bytes, versions = own_buffers().batch_bytes, 0, 0, 0
    for item in items:
        entry = entry_of(item)
        # A stream counts as too large for any batch, so that it is alone in its put.
        size_bytes = entry.size if entry.size <= CHUNK_MAX_BYTES else batch_bytes + 1
        record_bytes = len(entry.name.encode()) + len(pack_extra(entry.extra))
        total_bytes, metadata_bytes = total_bytes + size_bytes, metadata_bytes + record_bytes
        is_full = total_bytes > batch_bytes or metadata_bytes > BATCH_METADATA_MAX_BYTES
        is_full |= versions >= _BATCH_MAX_VERSIONS
        if batch and (is_full or len(batch) == BATCH_MAX_PAGES or entry_of(batch[0]).copies != entry.copies):
            yield batch
            batch, total_bytes, metadata_bytes, versions = [], size_bytes, record_bytes, 0
        batch.append(item)
        versions += count_versions(item)
    if batch:
        yield batch
