"""How a backup or a restore divides its part of the host's memory budget among its buffers."""

import sys
from typing import NamedTuple

from dws.protocol.limits import GIB, MIB
from dws.runtime.memory_budget import budget_for, own_budget


class Buffers(NamedTuple):
    """The sizes of the buffers. The rest of the budget is for the chunk that is compressed and encrypted.

    Attributes:
        pack_bytes: The size from which a pack is uploaded.
        transfers: The number of packs that are uploaded, or of chunks that are downloaded, in the background.
        group_bytes: The size of the small pages that are read from the cluster at once.
        index_bytes: The cache of the temporary index.
        blocks_bytes: A restore's cache of blocks with small pages.
        releases_memory: Whether freed memory goes back to the kernel after each pack. Keeping it is faster.
    """

    pack_bytes: int
    transfers: int
    group_bytes: int
    index_bytes: int
    blocks_bytes: int
    releases_memory: bool


def buffers_for(budget_bytes: int) -> Buffers:
    eighth_bytes = min(budget_bytes // 8, 16 * MIB)
    return Buffers(
        pack_bytes=eighth_bytes,
        transfers=max(1, min(budget_bytes // (32 * MIB), 3)),
        group_bytes=eighth_bytes,
        index_bytes=budget_bytes // 16,
        blocks_bytes=min(budget_bytes // 2, 64 * MIB),
        releases_memory=budget_bytes <= 64 * MIB,
    )


def own_buffers() -> Buffers:
    """Return the buffer sizes that fit the memory of this machine, container or systemd unit."""
    # A computer with macOS or Windows is never a small host, so it gets the full sizes.
    budget = own_budget() if sys.platform == "linux" else budget_for(4 * GIB)
    return buffers_for(budget.backup_bytes)
