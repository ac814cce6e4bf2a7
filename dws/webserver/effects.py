"""What a web server asks its shell to do.

What lives here: effects as plain values, and the shares of the thread that writes. What must
not: doing them.
"""

from typing import Final

from dws.effects import Effect, Effects, Purpose
from dws.messages import Beat
from dws.stores.interface import DiscardStaged, PageStoreOp, Part


class AnswerData(Effect):
    """Send the one reply that this token is owed, with a data frame."""

    token: int
    message: object
    data: bytes


class Report(Effect, omit_defaults=True):
    """Send a request to a balancer; the answer or its absence comes back with `tag`.

    balancer: its index among those that the server was given. Recordings hold digests of effects: that of a
    report to the first one is the same as when there was one only."""

    message: object
    tag: Purpose
    timeout_s: float
    balancer: int = 0


class AskPeer(Effect):
    """Send a request to another server's ROUTER; the answer or its absence comes back with `tag`."""

    endpoint: str
    message: object
    tag: Purpose
    timeout_s: float


class Write(Effect):
    """Hand an operation to the writer thread; `Written` comes back with `tag`, in order within a class."""

    kind: str  # one of write_classes
    op: PageStoreOp
    tag: Purpose
    cost_bytes: int


class Inspect(Effect):
    """Hand parts of pages to the checker thread, to be read back; `Inspected` comes back with `tag`.

    No parts: a little is read from the disk, whatever lies there. One at a time of each type of tag."""

    parts: list[Part]
    tag: Purpose


class Publish(Effect):
    beat: Beat


# -- the writer thread -----------------------------------------------------------------------

#: The most that the thread commits together.
WRITE_BATCH_BYTES: Final = 16 << 20


def write_classes(queue_bytes: int) -> dict[str, tuple[int, int]]:
    """Kinds of writes, which share the thread fairly: (quantum, bound) of each in bytes.

    queue_bytes: Config.write_queue_bytes."""
    # An upload's commit may carry a whole batch; its class must hold that beside the chunks.
    bound = 8 * queue_bytes
    return {"upload": (4 << 20, bound), "copy": (4 << 20, bound), "drop": (1 << 20, 1 << 20)}


class FilesDiscard(Purpose, frozen=True):
    """Staged files that nobody needs any more are deleted."""


def discard(kind: str, handles: list[int]) -> Effects:
    """Delete staged files, if there are any. kind: that of the writes to them, behind which it must come."""
    return [Write(kind, DiscardStaged(handles), FilesDiscard(), 0)] if handles else []
