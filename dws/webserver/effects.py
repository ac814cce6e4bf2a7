"""The effects that a web server's state machine asks its I/O layer to perform."""

from typing import Final

from dws.effects import Effect, Effects, Purpose
from dws.messages import Beat
from dws.stores.interface import DiscardStaged, PageStoreOp, Part


class AnswerData(Effect):
    """An effect that sends the reply to request `token`, with a data frame."""

    token: int
    message: object
    data: bytes


class Report(Effect, omit_defaults=True):
    """An effect that sends a request to a balancer. The reply or timeout event carries `tag`.

    `balancer` is an index into the server's list of balancers. Its default is omitted from the encoding, so
    that effect digests in recordings from before HA mode still match.
    """

    message: object
    tag: Purpose
    timeout_s: float
    balancer: int = 0


class AskPeer(Effect):
    """An effect that sends a request to another web server. The reply or timeout event carries `tag`."""

    endpoint: str
    message: object
    tag: Purpose
    timeout_s: float


class Write(Effect):
    """An effect that queues a store operation. `Written` events carry `tag`, in order within each `kind`."""

    kind: str  # one of write_classes
    op: PageStoreOp
    tag: Purpose
    cost_bytes: int


class Inspect(Effect):
    """An effect that has the checker thread verify parts of pages. The `Inspected` event carries `tag`. With
    no parts, it only tests that the disk is readable. Only one per tag type may be in progress."""

    parts: list[Part]
    tag: Purpose


class Publish(Effect):
    beat: Beat


#: The maximum number of bytes that the writer thread commits together.
WRITE_BATCH_BYTES: Final = 16 << 20


def write_classes(queue_bytes: int) -> dict[str, tuple[int, int]]:
    """Return (quantum, queue limit) in bytes for each class of writes that share the writer thread fairly.
    `queue_bytes` is Config.write_queue_bytes."""
    # An upload's commit may carry a whole batch, which must fit in the queue along with the chunks.
    limit = 8 * queue_bytes
    return {"upload": (4 << 20, limit), "copy": (4 << 20, limit), "drop": (1 << 20, 1 << 20)}


class FilesDiscard(Purpose, frozen=True):
    """The tag of a write that deletes staged files that are no longer needed."""


def discard(kind: str, handles: list[int]) -> Effects:
    """Return the effect that deletes these staged files. Pass the `kind` of their writes to keep the order.
    """
    return [Write(kind, DiscardStaged(handles), FilesDiscard(), 0)] if handles else []
