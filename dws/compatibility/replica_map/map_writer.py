"""The I/O layer of the saved replica map: it loads the map at a start, and writes it on a background thread.

The map is only a cache, so an I/O error is logged and does not stop the balancer.
"""

import gc
import logging
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import zmq

from dws.compatibility.replica_map.entries import MapWrite
from dws.compatibility.replica_map.loading import load_catalog
from dws.compatibility.replica_map.replica_map_file import ReplicaMapFile
from dws.compatibility.replica_map.saving import MapSaver, SaveSettings
from dws.stores.interface import CatalogStore
from dws.stores.store_directory import SyncFailed
from patterns.zeromq.process import release_freed_memory
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.writer import Writer

_log = logging.getLogger("dws.balancer")

#: One write is in progress at a time, and the last one may be queued behind it.
_QUEUE: Final = {"map": (1, 2)}


class MapWriter:
    """Loads `catalog` from `store` and the replica map in `directory`, and keeps that map up to date."""

    def __init__(self, directory: Path, store: CatalogStore) -> None:
        self._file = ReplicaMapFile(directory)
        self._writer: Writer[MapWrite, bool] | None = None
        # Loading creates no garbage cycles, and each full collection would visit every page name.
        gc.disable()
        try:
            self.catalog, size = load_catalog(store.head, store.load(), self._read(), time.monotonic())
        finally:
            gc.freeze()
            gc.enable()
        # The whole map was in memory, and would otherwise count towards the process for good.
        release_freed_memory()
        self._saver = MapSaver(self.catalog, size, SaveSettings(), time.monotonic())

    def attend(self, context: "zmq.Context[zmq.Socket[bytes]]", reactor: Reactor) -> None:
        """Start the background thread."""
        self._writer = Writer(context, "dws-map", self._write, _QUEUE, 1, reactor.used)
        reactor.add(self._writer.socket, self._drain, 1, is_told=True)

    def wake_at(self) -> float:
        return self._saver.wake_at()

    def on_round(self, now: float) -> None:
        if (write := self._saver.poll(now)) is not None:
            self._submit(write)

    def close(self) -> None:
        """Save the remaining changes, and stop the thread."""
        if self._writer is not None:
            self._submit(self._saver.last_write())
            self._writer.close()

    def _submit(self, write: MapWrite) -> None:
        if self._writer is None or not self._writer.submit("map", write, 1):
            raise RuntimeError("the replica map's writer is not ready for another write")

    def _drain(self, limit: int) -> None:
        assert self._writer is not None
        for _, is_written in self._writer.results():
            if is_written:
                self._saver.written()
            else:
                self._saver.failed(time.monotonic())

    def _read(self) -> Iterator[bytes]:
        try:
            yield from self._file.read()
        except OSError as error:
            _log.warning("cannot read the saved replica map: %s; asking the web servers instead", error)

    def _write(self, writes: Sequence[MapWrite]) -> list[bool]:
        try:
            for write in writes:
                self._file.write(write)
        except (OSError, SyncFailed) as error:
            _log.warning("cannot save the replica map: %s; the next start may be slow", error)
            self._remove()
            return [False] * len(writes)
        return [True] * len(writes)

    def _remove(self) -> None:
        """Delete the map, because the catalog needs the space more if the disk is full."""
        try:
            self._file.remove()
        except OSError as error:
            _log.warning("cannot delete the saved replica map: %s", error)
