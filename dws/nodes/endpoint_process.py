"""Supervision of the child process that runs a web server's HTTP endpoint.

The web server starts the process, restarts it with a backoff, and stops it before stopping itself. The
endpoint publishes its URL in node.json in a directory of its own. It also saves its port there, so that open
tabs and bookmarks keep working after a restart.
"""

import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.runtime.endpoints import announced_endpoint
from dws.runtime.processes import (
    AUTO_CACHE_BYTES,
    AccessLogSettings,
    Backoff,
    ChildProcess,
    RestartableChild,
    child_command,
)

_log = logging.getLogger("dws.http.endpoint")

_STOP_S: Final = 3.0
#: The endpoint's subdirectory in the web server's data directory.
HTTP_DIRECTORY: Final = "http"
#: The file in that subdirectory with the expiry of the endpoint's certificate, as a Unix time.
CERTIFICATE_END_FILE: Final = "certificate-end"
_READ_EXPIRY_EVERY_S: Final = 5.0


class HttpSettings(Struct, frozen=True):
    """The settings of a web server's HTTP endpoint."""

    port: int = -1  # -1 turns HTTP off; 0 picks a free port and reuses it after restarts
    listings: bool = False
    tls_cert: Path | None = None
    tls_key: Path | None = None
    access_log: AccessLogSettings = AccessLogSettings()
    workers: int = 1
    cache_bytes: int = AUTO_CACHE_BYTES
    no_http2: bool = False


class EndpointProcessSettings(Struct, frozen=True):
    name: str
    data: Path
    server: str
    balancer: str
    bind: str = "127.0.0.1"
    advertise: str = ""
    http: HttpSettings = HttpSettings()
    keys: Path | None = None
    place: str = ""


class EndpointProcess:
    """Runs the child process that serves HTTP for a web server, and restarts it when it exits.

    `on_change` receives the child's URL when it is up, and "" when it is down. `on_end` is called whenever
    the process has exited.
    """

    def __init__(
        self, settings: EndpointProcessSettings, on_change: Callable[[str], None], on_end: Callable[[], None]
    ) -> None:
        self._settings = settings
        self._directory = settings.data / HTTP_DIRECTORY
        self._on_change = on_change
        self._on_end = on_end
        self._url = ""
        spawn = partial(ChildProcess, child_command("http", settings))
        self._child = RestartableChild("the HTTP endpoint", spawn, Backoff(0.5, 30.0))
        self._read_expiry_at = 0.0
        self.certificate: dict[str, int] = {}
        """The TLS certificate's expiry time, for the web server's statistics; empty without HTTPS."""

    def start(self) -> None:
        self._child.start_if_due(_log.error)

    def watch(self, now: float) -> None:
        """Check the process, and restart it if it has exited. Call this a few times per second."""
        if self._child.tend(_log.error):
            self._url = ""
            self._on_end()
            self._on_change("")
        elif not self._url and (url := announced_endpoint(self._directory, self._child.pid)):
            self._url = url
            self._on_change(url)
        if self._url and self._settings.http.tls_cert and now >= self._read_expiry_at:
            self._read_expiry_at = now + _READ_EXPIRY_EVERY_S
            self._read_expiry()

    def stop(self) -> None:
        """Terminate the process, and kill it if it does not exit in time."""
        self._child.terminate()
        self._child.wait(time.monotonic() + _STOP_S)

    def _read_expiry(self) -> None:
        try:
            self.certificate["end s"] = int((self._directory / CERTIFICATE_END_FILE).read_text("ascii"))
        except (OSError, ValueError):
            self.certificate.clear()
