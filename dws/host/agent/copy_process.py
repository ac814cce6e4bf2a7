"""Writes a host's copy of the catalog in a child process, so that a damaged file cannot crash the agent."""

import time
from pathlib import Path

from dws.catalog.disk.copy_store import follow_copy, open_copy
from dws.nodes.catalog.scrubber import CatalogScrubber
from dws.protocol.config import Config
from dws.protocol.messages import Horizon
from dws.runtime.isolation import IsolatedProcess
from dws.stores.check_schedule import CheckSchedule


class CopyProcess:
    """An open copy of the catalog, with its scrubber. Use `damage_in` to tell damage from other errors."""

    def __init__(self, path: Path, config: Config) -> None:
        self._path = path
        self._child = IsolatedProcess()
        try:
            self.head, is_checked = self._child.call(open_copy, path)
        except BaseException:
            self._child.close()
            raise
        self.scrubber = CatalogScrubber(path, CheckSchedule(config, time.monotonic(), is_checked=is_checked))

    def follow(self, entries: list[bytes], horizon: Horizon | None) -> None:
        self.head = self._child.call(follow_copy, self._path, entries, horizon)

    def close(self) -> None:
        self.scrubber.close()
        self._child.close()
