"""Transfer of catalog snapshots to a balancer that is too far behind to catch up from the shared log.

A snapshot is a file next to the catalog. Only one exists at a time, and all requesting balancers share it. It
is deleted when it has not been requested for a while.
"""

import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import zmq

from dws import messages
from dws.errors import BadRequest, DwsError, Stale, TimedOut, TryAgain, from_code
from dws.limits import CHUNK_BYTES, FRAME_MAX_BYTES
from dws.messages import CatalogData, Error, ReadCatalog, encode
from dws.stores.shared_catalog_store import COPY_NAME, SharedLmdbCatalogStore
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure

_KEPT_S: Final = 30.0
_RETRY_S: Final = 0.2
#: A download fails after this long without new data. Snapshotting a large catalog can take this long.
_PROGRESS_S: Final = 120.0
_ANSWER_S: Final = 5.0


class CatalogCopies:
    """The sending side of catalog snapshots. Call `answer` and `close` only from the node's event loop."""

    def __init__(self, store: SharedLmdbCatalogStore) -> None:
        self._store = store
        self._path = store.path / COPY_NAME
        self._path.unlink(missing_ok=True)
        self._copy: _Copy | None = None

    def answer(self, request: ReadCatalog) -> tuple[CatalogData | Error, bytes]:
        copy = self._copy
        if copy is None or copy.is_over:
            if request.copy:
                return _GONE, b""
            copy = self._copy = _Copy(self._store, self._path)
        copy.asked_at = time.monotonic()
        if copy.failure:
            self.close()
            return Error(DwsError.code, f"the catalog could not be copied: {copy.failure}"), b""
        if not copy.is_made:
            return Error(TryAgain.code, "the catalog is being copied", _RETRY_S), b""
        if request.copy not in (b"", copy.id):
            return _GONE, b""
        try:
            with self._path.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(request.offset)
                return CatalogData(copy.id, size), file.read(CHUNK_BYTES)
        except FileNotFoundError:
            return _GONE, b""

    def close(self) -> None:
        if self._copy is not None:
            self._copy.end()
            self._copy = None


_GONE: Final = Error(Stale.code, "this copy of the catalog is gone: begin anew")


class _Copy:
    """One catalog snapshot, with the thread that creates it and deletes it after an idle period."""

    def __init__(self, store: SharedLmdbCatalogStore, path: Path) -> None:
        self.id = os.urandom(16)
        self.is_made = self.is_over = False
        self.failure = ""
        self.asked_at = time.monotonic()
        self._store = store
        self._path = path
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._live, name="dws-copy")
        self._thread.start()

    def end(self) -> None:
        self._ending.set()
        self._thread.join()

    def _live(self) -> None:
        try:
            self._store.copy_to(self._path)
            self.is_made = True
        except Exception as error:  # reported to the next balancer that requests the snapshot
            self.failure = str(error) or type(error).__name__
        while (left_s := self.asked_at + _KEPT_S - time.monotonic()) > 0 and not self._ending.wait(left_s):
            pass
        self.is_over = True
        self._path.unlink(missing_ok=True)


def fetch_catalog(endpoint: str, secure: Secure | None, is_wanted: Callable[[], bool]) -> Iterator[bytes]:
    """Download another balancer's catalog and yield it in chunks. `endpoint` is its port for web servers.

    Raise the error that the balancer returns, or TimedOut if the download stalls or `is_wanted` returns
    False.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    poller = zmq.Poller()
    requester: Requester[None] = Requester(random.getrandbits(63), learn_realm=True)
    calls: Calls[None] = Calls(
        context, requester, lambda socket, added: poller.register(socket, zmq.POLLIN if added else 0),
        frame_max_bytes=FRAME_MAX_BYTES, secure=secure,
    )  # fmt: skip
    try:
        copy, offset, size, moved_at = b"", 0, 1, time.monotonic()
        while offset < size:
            answer, data = _ask(calls, poller, endpoint, ReadCatalog(copy, offset))
            if not is_wanted():
                raise TimedOut("the balancer is to end")
            if isinstance(answer, CatalogData) and data:
                copy, size, offset, moved_at = answer.copy, answer.size, offset + len(data), time.monotonic()
                yield data
            elif time.monotonic() - moved_at > _PROGRESS_S:
                raise TimedOut(f"no piece of the catalog came from {endpoint} for {_PROGRESS_S:.0f} s")
            elif isinstance(answer, Error) and answer.code != TryAgain.code:
                raise from_code(answer.code, answer.text)
            elif isinstance(answer, Error):
                time.sleep(answer.retry_s)
    finally:
        calls.close()
        context.term()


def _ask(
    calls: Calls[None], poller: zmq.Poller, endpoint: str, request: ReadCatalog
) -> tuple[CatalogData | Error | None, bytes]:
    """Send one request and return the reply and its data. The reply is None after a timeout."""
    deadline = time.monotonic() + _ANSWER_S
    calls.call(endpoint, encode(request), None, deadline)
    while (left_s := deadline - time.monotonic()) > 0:
        for socket, _ in poller.poll(int(min(left_s, 0.5) * 1000)):
            received = calls.receive(socket)
            if received is None:
                continue
            answer = messages.decode_server_reply(received[1])
            if not isinstance(answer, CatalogData | Error):
                raise BadRequest(f"{endpoint} answers with {type(answer).__name__}")
            return answer, received[2].bytes if received[2] is not None else b""
    calls.requester.expire(time.monotonic())
    return None, b""
