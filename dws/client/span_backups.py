"""Completing a multipart upload on all of its servers at once.

The backups of a completed object already hold its parts. The client has each of them assemble the object
while the primary does, so that none has to copy it afterwards. This is only an optimization: a backup that
fails or stalls is left out, and the balancer then has the object copied as usual.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from dws.client.spans import SpanOutbox, SpanSource
from dws.errors import TryAgain
from dws.protocol.messages import Assembled, Error, ServerRef

#: A backup is left out after this long without progress.
_STALLED_S: Final = 5.0


class _Backup(Struct):
    server: ServerRef
    spans: SpanOutbox
    progress_at: float


class SpanBackups:
    """The backup servers that are assembling a batch."""

    def __init__(self) -> None:
        self._backups: dict[int, _Backup] = {}
        self._left_out: set[int] = set()

    def begin(self, servers: Iterable[ServerRef], sources: Mapping[int, SpanSource], now: float) -> None:
        """Start from the beginning on `servers`, except on those that were left out before. `sources` maps
        each page's index in the batch to its byte ranges."""
        able = (it for it in servers if it.number not in self._left_out)
        self._backups = {server.number: _Backup(server, SpanOutbox(sources), now) for server in able}

    @property
    def servers(self) -> list[ServerRef]:
        return [backup.server for backup in self._backups.values()]

    @property
    def outboxes(self) -> list[tuple[ServerRef, SpanOutbox]]:
        return [(backup.server, backup.spans) for backup in self._backups.values()]

    def take(self, number: int, reply: object, now: float) -> bool:
        """Handle a backup's reply to Assemble (None after a timeout). Return False if it is now left out."""
        backup = self._backups[number]
        backup.spans.is_asked = False
        if isinstance(reply, Assembled):
            backup.spans.record_progress(reply)
            backup.progress_at = now
            return True
        is_temporary = reply is None or (isinstance(reply, Error) and reply.code == TryAgain.code)
        if is_temporary and now < backup.progress_at + _STALLED_S:
            return True
        del self._backups[number]
        self._left_out.add(number)
        return False
