"""A new page that shares its file with one that is stored here already.

Every chunk is read back and checked before the link is made, so a damaged file never counts as a new copy.
That happens in steps, between which the writer does other work. If a step is refused nothing is staged, and
the caller copies the bytes instead.
"""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from dws.effects import Purpose
from dws.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.messages import Record
from dws.stores.interface import LinkStaged, PageStore, Part
from dws.webserver.effects import Write

_STEP_CHUNKS: Final = 4


class Linking(Struct):
    """digest_list: the origin's. handle: the staged file that it becomes."""

    origin: Record
    digest_list: bytes
    handle: int
    asked_bytes: int = 0

    @property
    def is_asked(self) -> bool:
        """Whether the last step was handed out."""
        return self.asked_bytes == self.origin.size

    def step(self, kind: str, tag: Purpose) -> Write:
        """The next one, once the one before it has succeeded."""
        origin = self.origin
        part = Part(origin.name, origin.version, self.asked_bytes // CHUNK_BYTES, _STEP_CHUNKS)
        size_bytes = min(_STEP_CHUNKS * CHUNK_BYTES, origin.size - self.asked_bytes)
        self.asked_bytes += size_bytes
        return Write(kind, LinkStaged(self.handle, part, self.is_asked), tag, size_bytes)


def linking_to(store: PageStore, new_handle: Callable[[], int], name: str, version: int) -> Linking | None:
    """None unless that page has a file of its own here."""
    record, digest_list = store.record(name, version), store.digest_list(name, version)
    if record is None or digest_list is None or record.size <= INLINE_MAX_BYTES:
        return None
    return Linking(record, digest_list, new_handle())
