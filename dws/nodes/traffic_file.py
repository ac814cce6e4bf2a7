"""Keeps a web server's traffic history in its data directory across restarts.

The history is only statistics, so a damaged file or a full disk is logged and does not stop the server.
"""

import logging
import zlib
from pathlib import Path
from threading import Thread
from typing import Final

import msgspec

from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.store_directory import SyncFailed
from dws.webserver.traffic_history import SavedTraffic, TrafficHistory

_log = logging.getLogger("dws.webserver")

FILE_NAME: Final = "traffic"
#: A crash loses the traffic of at most this long.
SAVE_EVERY_S: Final = 30


class TrafficFile:
    """Loads `history` from the file, and saves its changes in a thread, so that requests never wait."""

    def __init__(self, directory: Path, history: TrafficHistory, wall: float) -> None:
        self._path = directory / FILE_NAME
        self._history = history
        self._saved_changes = history.changes
        self._tried_at = 0.0
        self._is_failing = False
        self._writer: Thread | None = None
        history.now = int(wall)
        try:
            if self._path.exists():
                # The zlib format has a checksum.
                packed = zlib.decompress(self._path.read_bytes())
                history.restore(msgspec.msgpack.decode(packed, type=SavedTraffic))
        except (OSError, zlib.error, msgspec.DecodeError) as error:
            _log.warning("cannot read %s: %s; this server's traffic history starts again", self._path, error)

    def poll(self, wall: float) -> None:
        """Set the history's clock, and start to save the history if that is due."""
        history = self._history
        history.now = int(wall)
        is_due = history.changes != self._saved_changes and abs(wall - self._tried_at) >= SAVE_EVERY_S
        if is_due and not (self._writer and self._writer.is_alive()):
            self._tried_at = wall
            self._writer = Thread(None, self._save, "dws-traffic", (history.saved(), history.changes))
            self._writer.start()

    def close(self) -> None:
        """Save the latest changes, and wait until that is done."""
        if self._writer:
            self._writer.join()
        if self._history.changes != self._saved_changes:
            self._save(self._history.saved(), self._history.changes)

    def _save(self, saved: SavedTraffic, changes: int) -> None:
        try:
            write_atomic(self._path, zlib.compress(msgspec.msgpack.encode(saved), 1), mode=0o600)
        except (OSError, SyncFailed) as error:
            if not self._is_failing:
                _log.warning("cannot save %s: %s; new traffic counts stay in memory", self._path, error)
            self._is_failing = True
        else:
            self._saved_changes, self._is_failing = changes, False
