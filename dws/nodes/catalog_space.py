"""What a balancer does when its disk is full and the catalog's reserved space runs out."""

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

from dws.balancer.requests.catalog_room import NO_ROOM, Write, has_room
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.errors import Full
from dws.protocol.limits import MIB
from dws.protocol.messages import Error
from dws.runtime.files.store_directory import OUT_OF_SPACE, free_disk_bytes
from patterns.zeromq import interrupts

_log = logging.getLogger("dws.balancer")

_RETRY_S: Final = 1.0
#: The free space with which a paused balancer starts again.
_RESUME_BYTES: Final = 16 * MIB

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class CatalogSpace:
    """Keeps a single balancer serving reads: new writes are refused, and accepted ones wait for space."""

    def __init__(self, store: LmdbCatalogStore) -> None:
        self._store = store
        self._waiting: set[object] = set()
        """The write functions that are waiting for space, each in its own thread."""
        self._closed = threading.Event()

    def refusal(self, write: Write) -> Error | None:
        room = self._store.room()
        fits = room is None or has_room(write, room.left_bytes, room.file_bytes)
        return None if fits and not self._waiting else NO_ROOM

    def retrying(self, write: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        """Return a function for the writer thread that repeats `write` until it fits, or until `close`."""

        def retry(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
            while True:
                try:
                    result = write(*arguments, **options)
                except Full as error:
                    if not self._waiting:
                        _log.error("%s; writes continue once the disk has space", error)
                    self._waiting.add(write)
                    if self._closed.wait(_RETRY_S):
                        raise
                else:
                    self._waiting.discard(write)
                    return result

        return retry

    def counters(self) -> dict[str, int]:
        """Return the counter `disk full`, which exists only while the catalog lives on its reserved space."""
        is_full = self._store.room() is not None and free_disk_bytes(self._store.path) < _RESUME_BYTES
        return {"disk full": 1} if is_full else {}

    def close(self) -> None:
        self._closed.set()


def pausing_if_full(data: Path, run: Callable[[], bool]) -> bool:
    """Return the result of `run`, which runs a balancer that the cluster can do without.

    If the disk is too full for it, return True once there is space, or False after a signal.
    """
    try:
        return run()
    except (Full, OSError) as error:
        if isinstance(error, OSError) and error.errno not in OUT_OF_SPACE:
            raise
        _log.error("%s; this balancer pauses until its disk has %d MiB free", error, _RESUME_BYTES // MIB)
    stopped = threading.Event()
    interrupts.take(lambda *_: stopped.set())
    while not stopped.wait(_RETRY_S):
        if free_disk_bytes(data) >= _RESUME_BYTES:
            return True
    return False
