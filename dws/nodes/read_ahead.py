"""A web server's thread that loads the data of large background requests into the page cache.

Such a request can take hundreds of disk reads. In the event loop, they would delay heartbeats and visitors.
The loop answers the request afterwards from the store's current state, as if it had just arrived.
"""

from collections.abc import Callable, Sequence
from typing import Final

import zmq

from dws.protocol.limits import MANIFEST_REPLY_RECORDS
from dws.protocol.messages import Fetch, Manifest
from dws.stores.pages.page_reader import PageReader
from dws.webserver.events import PeerAsked
from patterns.zeromq.writer import Writer

#: For each type of request: the pages that are loaded per turn, and the pages that may wait.
_QUEUES: Final = {"Fetch": (100, 16_000), "Manifest": (MANIFEST_REPLY_RECORDS, 32 * MANIFEST_REPLY_RECORDS)}


def pages_to_read_ahead(message: object) -> int:
    """Return the number of pages that a request reads, or 0 if the event loop should answer it at once."""
    if type(message) is Fetch:
        return len(message.pages) if message.for_copy and len(message.pages) > 1 else 0
    return min(message.limit, MANIFEST_REPLY_RECORDS) if type(message) is Manifest else 0


class ReadAhead(Writer[PeerAsked, None]):
    """The thread and its queues. `results` returns the requests that can now be answered from memory."""

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        store: PageReader,
        used: "Callable[[zmq.Socket[bytes]], None]",
    ) -> None:
        self._store = store
        self._is_closing = False
        super().__init__(context, "dws-read-ahead", self._load, _QUEUES, 1, used)

    def offer(self, request: PeerAsked) -> bool:
        """Queue a request. Return False if it needs no read-ahead, or if its queue is full."""
        pages = pages_to_read_ahead(request.message)
        return pages > 0 and self.submit(type(request.message).__name__, request, pages)

    def close(self) -> None:
        self._is_closing = True
        super().close()

    def _load(self, requests: Sequence[PeerAsked]) -> list[None]:
        for message in (each.message for each in requests if not self._is_closing):
            if isinstance(message, Fetch):
                self._store.preload_pages(message.pages)
            else:
                self._store.preload_manifest(message.bucket, message.after, pages_to_read_ahead(message))
        return [None] * len(requests)
