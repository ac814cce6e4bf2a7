"""Transfer of catalog snapshots to a standby or a host's copy that is too far behind to catch up.

A snapshot is a file next to the catalog. Only one exists at a time, and all requesting hosts share it. It
is deleted when it has not been requested for a while.
"""

import math
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import zmq

from dws.catalog.disk.catalog_file import FORMAT, FORMAT_SINCE
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.shared_catalog_store import COPY_NAME
from dws.errors import BadRequest, DwsError, Refused, Stale, TimedOut, TryAgain
from dws.protocol import messages
from dws.protocol.limits import CHUNK_BYTES, FRAME_MAX_BYTES
from dws.protocol.messages import CatalogData, Error, Follow, Followed, ReadCatalog, encode
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure

_IDLE_S: Final = 30.0
_RETRY_S: Final = 0.2
#: How often a pending request checks that it is still wanted.
_CHECK_S: Final = 0.1
#: A download fails after this long without new data, or word that the snapshot is being created.
_STALL_TIMEOUT_S: Final = 120.0
_CREATION_TIMEOUT_S: Final = 4 * 3_600.0
_REPLY_TIMEOUT_S: Final = 5.0
#: A new download shares the existing snapshot only if another download has used it this recently.
_SHARED_S: Final = 6.0


class CatalogSnapshots:
    """Serves snapshots of this balancer's catalog to other hosts. Use it only in the event loop."""

    def __init__(self, store: LmdbCatalogStore) -> None:
        self._store = store
        self._path = store.path / COPY_NAME
        self._path.unlink(missing_ok=True)
        self._copy: _Snapshot | None = None

    def answer(self, request: ReadCatalog) -> tuple[CatalogData | Error, bytes]:
        if request.format < FORMAT:
            return _TOO_OLD, b""
        copy = self._copy
        if copy and copy.is_ready and not request.copy and time.monotonic() - copy.used_at > _SHARED_S:
            # Repeated downloads would otherwise keep a snapshot that is too old to catch up from.
            self.close()
            copy = None
        if copy is None or (copy.is_expired and not copy.failure):
            if request.copy:
                return _GONE, b""
            copy = self._copy = _Snapshot(self._store, self._path)
        copy.used_at = time.monotonic()
        if copy.failure:
            self.close()
            return Error(DwsError.code, f"could not create a catalog snapshot: {copy.failure}"), b""
        if not copy.is_ready:
            return Error(TryAgain.code, "the catalog snapshot is still being created", _RETRY_S), b""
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


_TOO_OLD: Final = Error(
    Refused.code,
    f"this release cannot read the leader's catalog: upgrade to dws {FORMAT_SINCE.decode()} or later",
)
_GONE: Final = Error(Stale.code, "this catalog snapshot no longer exists; request a new one")


class _Snapshot:
    """One catalog snapshot, with the thread that creates it and deletes it after an idle period."""

    def __init__(self, store: LmdbCatalogStore, path: Path) -> None:
        self.id = os.urandom(16)
        self.is_ready = self.is_expired = False
        self.failure = ""
        self.used_at = time.monotonic()
        self._store = store
        self._path = path
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dws-copy")
        self._thread.start()

    def end(self) -> None:
        self._ending.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            self._store.copy_to(self._path, lambda: not self._ending.is_set())
            self.is_ready = True
        except Exception as error:  # reported to the next balancer that requests the snapshot
            self.failure = str(error) or type(error).__name__
            self._ending.set()  # the partial file may have filled the disk
        while (left_s := self.used_at + _IDLE_S - time.monotonic()) > 0 and not self._ending.wait(left_s):
            pass
        self.is_expired = True
        self._path.unlink(missing_ok=True)


def fetch_catalog(endpoint: str, secure: Secure | None, is_wanted: Callable[[], bool]) -> Iterator[bytes]:
    """Download another balancer's catalog and yield it in chunks. Raise that balancer's error, or TimedOut if
    the download stalls or is cancelled because the callback `is_wanted` returns False."""
    with closing(NodeRequests(secure)) as requests:
        copy, offset, size, data_at = b"", 0, 1, time.monotonic()
        created_by = data_at + _CREATION_TIMEOUT_S
        while offset < size:
            # `endpoint` is the port on which that balancer accepts requests from web servers.
            request = ReadCatalog(copy, offset, FORMAT)
            answer, data = requests.ask(endpoint, request, _REPLY_TIMEOUT_S, is_wanted)
            if not is_wanted():
                raise TimedOut("the download was cancelled because the balancer is stopping")
            if isinstance(answer, CatalogData) and data:
                copy, size, offset, data_at = answer.copy, answer.size, offset + len(data), time.monotonic()
                yield data
            elif time.monotonic() - data_at > _STALL_TIMEOUT_S:
                raise TimedOut(f"received no catalog data from {endpoint} for {_STALL_TIMEOUT_S:.0f} s")
            elif isinstance(answer, Error) and answer.code != TryAgain.code:
                raise answer.exception()
            elif isinstance(answer, Error):
                time.sleep(answer.retry_s)
                data_at = min(time.monotonic(), created_by)


class NodeRequests:
    """Sends blocking requests to the balancers' ports for nodes. One thread owns it."""

    def __init__(self, secure: Secure | None) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = poller = zmq.Poller()
        self._calls: Calls[None] = Calls(
            self._context, Requester(random.getrandbits(63), learn_realm=True),
            lambda socket, added: poller.register(socket, zmq.POLLIN if added else 0),
            frame_max_bytes=FRAME_MAX_BYTES, secure=secure,
        )  # fmt: skip

    def ask(
        self, endpoint: str, request: ReadCatalog | Follow, timeout_s: float, is_wanted: Callable[[], bool]
    ) -> tuple[CatalogData | Followed | Error | None, bytes]:
        """Send one request and return the reply and its data.

        The reply is None after a timeout, or once `is_wanted` returns False.
        """
        deadline = time.monotonic() + timeout_s
        self._calls.call(endpoint, encode(request), None, deadline)
        while (left_s := deadline - time.monotonic()) > 0 and is_wanted():
            if not self._poller.sockets:
                break  # a key rotation has closed the connection
            for socket, _ in self._poller.poll(math.ceil(min(left_s, _CHECK_S) * 1000)):
                received = self._calls.receive(socket)
                if received is None:
                    continue
                answer = messages.decode_server_reply(received[1])
                if not isinstance(answer, CatalogData | Followed | Error):
                    raise BadRequest(f"unexpected reply from {endpoint}: {type(answer).__name__}")
                return answer, received[2].bytes if received[2] is not None else b""
        self._calls.requester.expire(deadline)
        # Otherwise the requests for a balancer that is down would pile up in the socket.
        self._calls.drop(endpoint)
        return None, b""

    def close(self) -> None:
        self._calls.close()
        self._context.term()
