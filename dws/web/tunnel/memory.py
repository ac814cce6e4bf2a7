"""The memory that the requests and replies of one tunnel hold, as a part of the process's budget."""

import asyncio
from typing import Final

from dws.protocol.limits import CHUNK_BYTES, FETCH_MAX_BYTES, KIB, MIB
from dws.protocol.messages import (
    Digests,
    Fetch,
    List,
    Locate,
    Read,
    ReadSnapshot,
    Relay,
    Stat,
    Status,
    Usage,
    Versions,
)
from dws.web.server.budget import Claim, SharedBudget

#: All tunnels together count as one bucket, so they cannot take the reserve of the real ones.
OWNER: Final = "(tunnels)"
#: The gateway stops reading a tunnel whose pending requests and unsent replies take this much memory.
WINDOW_BYTES: Final = 6 * MIB
#: What every request counts for its Python objects and a small reply.
SMALL_BYTES: Final = 16 * KIB
_LISTING_BYTES: Final = 256 * KIB
_WAIT_S: Final = 20.0


def expected_reply_bytes(request: object) -> int:
    """Return the further memory to reserve for a request's reply. A larger one needs room on arrival."""
    if isinstance(request, Read):
        return min(request.length, CHUNK_BYTES)
    if isinstance(request, Fetch):
        return min(len(request.pages) * CHUNK_BYTES, FETCH_MAX_BYTES)
    is_listing = isinstance(
        request, Digests | List | Locate | ReadSnapshot | Relay | Stat | Status | Usage | Versions
    )
    return _LISTING_BYTES if is_listing else 0


class Window:
    """The claims of one tunnel on `budget`."""

    def __init__(self, budget: SharedBudget) -> None:
        self._budget = budget
        self._held_bytes = 0
        self._released = asyncio.Event()

    async def wait_for_room(self) -> None:
        while self._held_bytes >= WINDOW_BYTES:
            self._released.clear()
            await self._released.wait()

    def new_claim(self) -> Claim:
        return Claim(self._budget, 0, OWNER)

    async def wait_for(self, claim: Claim, size_bytes: int) -> None:
        """Add to a claim when the budget has room. Raises TryAgain."""
        if size_bytes:
            await claim.wait_for(size_bytes, _WAIT_S)
            self._held_bytes += size_bytes

    def try_resize(self, claim: Claim, size_bytes: int) -> bool:
        """Give a claim this size, or return False if the budget has no room for it now."""
        change_bytes = size_bytes - claim.amount
        if change_bytes < 0:
            claim.shrink(-change_bytes)
            self._released.set()
        elif not claim.try_add(change_bytes):
            return False
        self._held_bytes += change_bytes
        return True

    def release(self, claim: Claim) -> None:
        self.try_resize(claim, 0)
