"""Keeps the process that sends alerts running beside a leading balancer. On a host, the agent sends them."""

import logging
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.runtime.child_command import child_command
from dws.runtime.processes import ChildProcess

_log = logging.getLogger("dws.alerts")

_RESTART_S: Final = 10.0


class WatcherSettings(Struct, frozen=True):
    """The cluster's id, and the name, the endpoint and the key file of the balancer."""

    cluster: bytes
    name: str
    balancer: str
    keys: Path | None


class WatcherLauncher:
    def __init__(self, settings: WatcherSettings) -> None:
        self._command = child_command("alert-watcher", settings)
        self._process: ChildProcess | None = None
        self._start_at = 0.0

    def poll(self, now: float) -> None:
        if self._process is not None and (code := self._process.poll()) is not None:
            _log.warning("the process that sends alerts exited with code %d, and will be restarted", code)
            self.close()
        if self._process is None and now >= self._start_at:
            self._start_at = now + _RESTART_S
            try:
                self._process = ChildProcess(self._command)
            except OSError as error:
                _log.error("cannot start the process that sends alerts: %s", error)

    def close(self) -> None:
        if self._process is not None:
            self._process.finish()
            self._process = None
