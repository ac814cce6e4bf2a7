"""The web servers to which a client delivers a large batch, each with its own send queue.

Usually that is only the primary. But the backups of a completed multipart upload already hold its parts, and
a gateway can send a spooled page to the backups while it arrives. Neither needs a copy job afterwards. This
is only an optimization: a backup that fails or stalls is left out, and then gets a copy job as usual.
"""

from typing import Final

from msgspec import Struct

from dws.client.outbox import Outbox
from dws.errors import TryAgain
from dws.protocol.messages import Assembled, Error, ServerRef, Staged
from patterns.line import Share

#: A backup is left out after this long without progress.
_STALLED_S: Final = 5.0


class Target(Struct):
    server: ServerRef
    outbox: Outbox
    share: Share
    progress_at: float = 0.0

    def take_assembled(self, reply: object, now: float) -> bool:
        """Handle a backup's reply to Assemble (None after a timeout). Return False to leave it out."""
        self.outbox.spans.is_asked = False
        if isinstance(reply, Assembled):
            self.outbox.spans.record_progress(reply)
            self.progress_at = now
            return True
        return (reply is None or _is_temporary(reply)) and now < self.progress_at + _STALLED_S

    def take_staged(self, serial: int, reply: object, now: float) -> bool:
        """Handle a backup's reply to Stage (None after a timeout). Return False to leave it out."""
        if isinstance(reply, Staged) and not self.outbox.is_lost(serial, reply.have):
            self.outbox.acknowledged(serial, reply.have)
            self.progress_at = now
            return True
        self.outbox.failed(serial)
        return _is_temporary(reply) and now < self.progress_at + _STALLED_S


def _is_temporary(reply: object) -> bool:
    return isinstance(reply, Error) and reply.code == TryAgain.code
