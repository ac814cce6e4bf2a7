"""The memory that an HTTP process spends on apps. Sites share each budget fairly.

A request is admitted before it reaches its app, with enough memory to finish in small parts. Anything more
only makes it faster, so a lack of memory never fails a transfer that has started.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from dws.protocol.app_streams import PART_MAX_BYTES, PART_MIN_BYTES
from dws.protocol.limits import KIB, MIB
from dws.web.server.bodies import BodyLimits
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.exchange import Exchange

#: Only a stalled request body times out here. The app decides how large a body may be.
BODY_LIMITS: Final = BodyLimits(page_max_bytes=1 << 62)
#: What an open WebSocket or event stream counts. Most are idle and buffer nothing.
STREAM_BYTES: Final = 16 * KIB
#: What a request in a queue counts, with its headers and a small part of its body.
_QUEUED_BYTES: Final = 32 * KIB
#: A fast body has two parts in the HTTP process, and two in the app's worker.
_PARTS_IN_FLIGHT: Final = 4
#: This is enough for the fast bodies that one core can move. More would only be held by those that stalled.
_BUFFERS_MAX_BYTES: Final = 16 * MIB
#: Parts grow with the bytes by which a body is ahead of this speed.
_FAST_BYTES_S: Final = MIB
#: A slow visitor's socket accepts bursts of a MiB, so parts grow this much more slowly after a wait.
_CAUTION: Final = 64
#: A part that takes this long shows that the visitor or the app is slow.
_WAIT_S: Final = 0.25


class AppMemory:
    """The budgets that `apps_bytes` is divided into.

    Attributes:
        admit: Counts a request of a bucket among the process's transfers, or raises TryAgain.
        streams: Open WebSockets and event streams.
        buffers: Request bodies that are collected or queued, and the large parts of fast bodies.
        queued_max: The requests that may wait for one app or group, so that others still find room.
    """

    def __init__(self, apps_bytes: int, admit: Callable[[Exchange, str], Claim] | None = None) -> None:
        self.streams = SharedBudget(
            apps_bytes * 3 // 4, "This site has too many open WebSockets and event streams."
        )
        self.buffers = SharedBudget(
            min(apps_bytes // 4, _BUFFERS_MAX_BYTES), "This site has too many requests."
        )
        self.admit = admit or (lambda _, bucket: Claim(self.buffers, _QUEUED_BYTES, bucket))
        self.queued_max = apps_bytes // _QUEUED_BYTES


class PartSize:
    """The size of one body's next part: as large as the body's speed justifies and `claim` can cover.

    Large parts save CPU time, but a slow visitor would keep them in memory for seconds.
    """

    def __init__(self, claim: Claim) -> None:
        self.size_bytes = PART_MIN_BYTES
        self._claim = claim
        self._moved_at = monotonic()
        self._lead_bytes = 0
        self._caution = 1

    def moved(self, size_bytes: int) -> None:
        """Record that a part has left this process's memory."""
        now = monotonic()
        took_s, self._moved_at = now - self._moved_at, now
        self._lead_bytes = max(0, self._lead_bytes + size_bytes - int(took_s * _FAST_BYTES_S))
        if took_s >= _WAIT_S:
            self._caution, self._lead_bytes = _CAUTION, 0
        wanted_bytes = max(PART_MIN_BYTES, min(self._lead_bytes // self._caution, PART_MAX_BYTES))
        if wanted_bytes != self.size_bytes:
            self._claim.release()
            while wanted_bytes > PART_MIN_BYTES and not self._claim.try_add(_PARTS_IN_FLIGHT * wanted_bytes):
                wanted_bytes //= 2
            self.size_bytes = max(wanted_bytes, PART_MIN_BYTES)
