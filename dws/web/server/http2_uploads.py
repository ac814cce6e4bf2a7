"""Decides how many uploads an HTTP/2 connection may run at once. This module does no I/O.

A browser starts up to a hundred, and each takes memory. If the process has too many, further ones are refused
before they start, and the client is asked for fewer streams. It then queues them by itself (RFC 9113, 8.7).
"""

from typing import Final

from dws.web.server.budget import Claim, SharedBudget

#: The uploads that a connection can always run. Browsers run as many over HTTP/1.1.
GUARANTEED_UPLOADS: Final = 6
#: The time without uploads before the limit is lifted. Lifting it sooner could refuse a queued upload again.
QUIET_S: Final = 5.0


class UploadStreams:
    """The streams of one connection that have a request body. All connections share `spare`."""

    def __init__(self, spare: SharedBudget) -> None:
        self.is_limited = False
        """True while the client should open only GUARANTEED_UPLOADS streams."""
        self._spare = spare
        self._open: dict[int, Claim] = {}
        self._closed_at = 0.0

    def admit(self, stream_id: int) -> bool:
        """Count a new upload, or return False if it must be refused."""
        claim = Claim(self._spare)
        if len(self._open) >= GUARANTEED_UPLOADS and not claim.try_add(1):
            self.is_limited = True
            return False
        self._open[stream_id] = claim
        return True

    def close(self, stream_id: int, now: float) -> None:
        if (claim := self._open.pop(stream_id, None)) is not None:
            claim.release()
            self._closed_at = now

    def tick(self, now: float) -> None:
        if not self._open and now - self._closed_at >= QUIET_S:
            self.is_limited = False
