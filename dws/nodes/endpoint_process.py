"""The process of a web server's HTTP endpoint, as the web server keeps it running.

What lives here: `EndpointProcess`, the web server's hold on it. What must not: what
runs in it (dws/http/endpoint.py).

The web server starts it, tied to itself by a lifeline, with its own stderr for a
log; starts it again when it ends, after a pause; stops it first when it stops. The
endpoint says where it is by a node.json in a directory of its own, and remembers its
port there: pages that are open in browsers, and bookmarks, lead to it after a restart.
"""

import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from dws.nodes.processes import AccessLogSettings, Backoff, again_text, node_environment, tls_flags

_log = logging.getLogger("dws.http.endpoint")

_BACKOFF_FIRST_S: Final = 0.5
_BACKOFF_MOST_S: Final = 30.0
_STOP_S: Final = 3.0
#: Where, in the web server's data directory, the endpoint's node.json is.
HTTP_DIRECTORY: Final = "http"
#: There, when the certificate ends that it shows, in seconds since 1970.
CERTIFICATE_END_FILE: Final = "certificate-end"
_READ_END_EVERY_S: Final = 5.0


class HttpSettings(Struct, frozen=True):
    """port: -1: no endpoint; 0: a free port, which it keeps. The others: as a gateway's."""

    port: int = -1
    listings: bool = False
    tls_cert: Path | None = None
    tls_key: Path | None = None
    access_log: AccessLogSettings = AccessLogSettings()
    workers: int = 1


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
    """One endpoint process and the next one after it. `on_change` hears its URL, or "" when it is gone."""

    def __init__(
        self, settings: EndpointProcessSettings, on_change: Callable[[str], None], on_end: Callable[[], None]
    ) -> None:
        """on_end: called when one has ended, however it did."""
        self._settings = settings
        self._on_change = on_change
        self._on_end = on_end
        self._url = ""
        self._backoff = Backoff(_BACKOFF_FIRST_S, _BACKOFF_MOST_S)
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline = -1
        self._started_at = 0.0
        self._start_at: float | None = None
        self._read_end_at = 0.0
        self.certificate: dict[str, int] = {}
        """Figures of the one that it shows, among the web server's; empty without HTTPS."""

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None else None

    def start(self) -> None:
        settings = self._settings
        read, self._lifeline = os.pipe()
        flags = [
            "--name", settings.name, "--data", str(settings.data), "--server", settings.server,
            "--balancer", settings.balancer, "--bind", settings.bind,
            "--advertise", settings.advertise, "--port", str(settings.http.port), "--lifeline", str(read),
            "--log-level", logging.getLevelName(logging.getLogger().getEffectiveLevel()).lower(),
            "--place", settings.place, "--workers", str(settings.http.workers),
            *(["--listings"] if settings.http.listings else []),
            *(["--keys", str(settings.keys)] if settings.keys else []),
            *tls_flags(settings.http.tls_cert, settings.http.tls_key),
            *settings.http.access_log.flags(),
        ]  # fmt: skip
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "dws", "serve", "http", *flags],
                stdin=subprocess.DEVNULL,
                pass_fds=[read],
                # Ctrl-C on a terminal reaches the web server, which stops it in turn.
                start_new_session=True,
                env=node_environment(),
            )
        except OSError as error:
            _log.error("the HTTP endpoint cannot be started: %s", error)
            self._close_lifeline()
            self._start_at = time.monotonic() + self._backoff.after(0.0)
        else:
            self._start_at = None
        finally:
            os.close(read)
        self._started_at = time.monotonic()

    def watch(self, now: float) -> None:
        """To be called a few times a second: hears that it is up, starts it again when it is gone."""
        process = self._process
        if process is None:
            if self._start_at is not None and now >= self._start_at:
                self.start()
            return
        code = process.poll()
        if code is None:
            if not self._url and (url := self._announced(process.pid)):
                self._url = url
                self._on_change(url)
            if self._url and self._settings.http.tls_cert and now >= self._read_end_at:
                self._read_end_at = now + _READ_END_EVERY_S
                self._read_end()
            return
        self._process = None
        self._close_lifeline()
        self._url = ""
        pause_s = self._backoff.after(now - self._started_at)
        self._start_at = now + pause_s
        _log.error("the HTTP endpoint ended with %d; %s", code, again_text(pause_s))
        self._on_end()
        self._on_change("")

    def stop(self) -> None:
        """End it, whatever it does."""
        process, self._process, self._start_at = self._process, None, None
        if process is not None:
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)
            try:
                process.wait(_STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._close_lifeline()

    def _announced(self, pid: int) -> str:
        try:
            path = self._settings.data / HTTP_DIRECTORY / "node.json"
            told: dict[str, Any] = json.loads(path.read_text("utf-8"))
        except (OSError, ValueError):
            return ""
        # One left by a process that was killed says another pid.
        return str(told["endpoint"]) if told.get("pid") == pid else ""

    def _read_end(self) -> None:
        try:
            path = self._settings.data / HTTP_DIRECTORY / CERTIFICATE_END_FILE
            self.certificate["end s"] = int(path.read_text("ascii"))
        except (OSError, ValueError):
            self.certificate.clear()

    def _close_lifeline(self) -> None:
        if self._lifeline >= 0:
            os.close(self._lifeline)
            self._lifeline = -1
