"""The actions (effects) that a web server's state machine returns for its I/O layer to perform."""

from typing import Final

from dws.protocol.effects import Effect, Effects, Purpose
from dws.protocol.messages import Beat, Read
from dws.stores.interface import DiscardStaged, PageStoreOp, Part


class AnswerData(Effect):
    """An instruction to reply to the request with id `token`, attaching binary data."""

    token: int
    message: object
    data: bytes


class Report(Effect, omit_defaults=True):
    """An instruction to send a request to a balancer. `tag` labels the reply or timeout."""

    message: object
    tag: Purpose
    timeout_s: float
    # An index into the server's list of balancers.
    balancer: int = 0


class AskPeer(Effect):
    """An instruction to send a request to another web server. `tag` labels the reply or timeout."""

    endpoint: str
    message: object
    tag: Purpose
    timeout_s: float


class Write(Effect):
    """An instruction to queue a page store write. `tag` is a label that is returned with the result. Writes
    in the same queue (`kind`) complete in order."""

    kind: str  # one of write_classes
    op: PageStoreOp
    tag: Purpose
    cost_bytes: int


class Inspect(Effect):
    """An instruction to verify `parts` of pages on disk in the background, or with no parts, to test that the
    disk is readable. `tag` is returned with the result. Only one check per type of tag may be pending."""

    parts: list[Part]
    tag: Purpose


class Load(Effect):
    """An instruction to read a range of a page outside the event loop. `tag` is returned with the data."""

    read: Read
    tag: Purpose


class Publish(Effect):
    beat: Beat


#: The maximum number of bytes that the writer thread commits together.
WRITE_BATCH_BYTES: Final = 16 << 20


def write_classes(queue_bytes: int) -> dict[str, tuple[int, int]]:
    """Return the disk writer's queues, which take turns, as {name: (bytes written per turn, capacity in
    bytes)}. `queue_bytes` is Config.write_queue_bytes."""
    # An upload's commit may carry a whole batch, which must fit in the queue along with the chunks.
    limit = 8 * queue_bytes
    return {"upload": (4 << 20, limit), "copy": (4 << 20, limit), "drop": (1 << 20, 1 << 20)}


class FilesDiscard(Purpose, frozen=True):
    """The I/O label for deleting temporary upload files that are no longer needed."""


def discard(kind: str, handles: list[int]) -> Effects:
    """Return an instruction to delete temporary upload files. `kind` must name the write queue that wrote the
    files, so that the deletion runs after those writes."""
    return [Write(kind, DiscardStaged(handles), FilesDiscard(), 0)] if handles else []
