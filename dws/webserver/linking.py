"""Store a new page as a hard link to an existing page file with the same content.

Every chunk is verified before the page is committed, so a damaged file never counts as a new replica. This
runs in steps, so that the writer can do other work in between. If a step fails, the caller copies the data.
"""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from dws.protocol.effects import Purpose
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import Record
from dws.stores.interface import LinkStaged, PageStore, Part
from dws.webserver.effects import Write

_STEP_CHUNKS: Final = 4


class Linking(Struct):
    """The progress of verifying a stored page's file and hard-linking it as the content of a new page."""

    origin: Record
    digest_list: bytes
    handle: int
    asked_bytes: int = 0

    @property
    def is_asked(self) -> bool:
        """True once the disk writer was asked to verify and link the page's last range."""
        return self.asked_bytes == self.origin.size

    def step(self, kind: str, tag: Purpose) -> Write:
        """Return the store operation that verifies the next chunks and links the files that hold them.
        Call this only after the previous operation has succeeded."""
        origin = self.origin
        part = Part(origin.name, origin.version, self.asked_bytes // CHUNK_BYTES, _STEP_CHUNKS)
        size_bytes = min(_STEP_CHUNKS * CHUNK_BYTES, origin.size - self.asked_bytes)
        self.asked_bytes += size_bytes
        return Write(kind, LinkStaged(self.handle, part, self.is_asked), tag, size_bytes)


def linking_to(store: PageStore, new_handle: Callable[[], int], name: str, version: int) -> Linking | None:
    """Prepare a hard link to a page. Return None if the page is not stored here or has no file of its own."""
    record, digest_list = store.record(name, version), store.digest_list(name, version)
    if record is None or digest_list is None or record.size <= INLINE_MAX_BYTES:
        return None
    return Linking(record, digest_list, new_handle())
