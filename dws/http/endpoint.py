"""The HTTP process of a web server: it serves the pages on that server's disk and reports request counts."""

import asyncio
import logging
import socket
import time
from collections.abc import Callable
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.auth.keyring import keyring_of
from dws.gateway.auth.csrf import own_hosts
from dws.gateway.content.local_store import LocalStore
from dws.http.application import Application
from dws.http.monitoring.loop_lag import LoopLag
from dws.http.monitoring.usage_reports import VisitReporter
from dws.http.static.pipeline import Pipeline
from dws.http.static.routes import PageTarget
from dws.httpd.access_log import access_log_of
from dws.httpd.certificates import certificate_of, url_of
from dws.httpd.server import listeners_for, run_http
from dws.httpd.trusted_proxies import TrustedProxies
from dws.httpd.workers import Worker, run_workers
from dws.nodes.endpoint_process import CERTIFICATE_END_FILE, HTTP_DIRECTORY, EndpointProcessSettings
from dws.protocol.addresses import PORT_MAX
from dws.protocol.limits import CACHE_BYTES, DELAY_MAX_S
from dws.runtime.endpoints import advertised, announce, withdraw
from dws.stores.atomic_files import write_atomic
from dws.stores.pages.page_reader import PageReader, SharedPageReader

_log = logging.getLogger(__name__)

ROLE: Final = "http"
#: The file, in this process's directory, that records the last port used.
_PORT_FILE: Final = "port"
#: The readiness probe fails if the web server has not replied for this long.
_READY_S: Final = 5.0


class EndpointSettings(Struct, frozen=True):
    """The settings of a web server's HTTP application.

    `server` is the web server's ROUTER endpoint, and `balancer` is the balancer's client endpoint. `host` is
    the name to advertise. With `listings`, a folder without an index page shows a directory listing.
    """

    name: str
    server: str
    balancer: str
    host: str = ""
    listings: bool = False
    keys: Path | None = None
    place: str = ""
    cache_bytes: int = CACHE_BYTES


class Endpoint(Application):
    def __init__(self, settings: EndpointSettings, reader: PageReader) -> None:
        hosts, keyring = own_hosts(settings.host), keyring_of(settings.keys)
        super().__init__(
            settings.name, settings.balancer, hosts, keyring, place=settings.place,
            cache_bytes=settings.cache_bytes,
        )  # fmt: skip
        self._server = settings.server
        self._reader = reader
        self._listings = settings.listings

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._reporter = VisitReporter(self.calls, self._server)
        self.observe = self._reporter.tally.took
        self._lag = LoopLag(loop, self._report)
        self._local = LocalStore(loop, self._reader, self._reporter.tally.damage)
        self.pipeline = Pipeline(
            self.calls, self.runner, self.balancer, self.cache, self.apps, self.permission, self,
            local=self._local, listings=self._listings,
        )  # fmt: skip

    def tick(self, now: float) -> None:
        self._report()
        self._local.tick(now)

    def _report(self) -> None:
        self._reporter.tally.lag_s = min(self._lag.lag_s, DELAY_MAX_S)
        self._reporter.report()

    def stop(self) -> None:
        self._lag.close()
        self._local.close()

    async def readiness_error(self) -> str:
        reporter = self._reporter
        is_ready = reporter.number >= 0 and time.monotonic() - reporter.answered_at < _READY_S
        return "" if is_ready else "not connected to the cluster"

    # -- MetricsRecorder -------------------------------------------------------------------------

    def visited(self, target: PageTarget) -> None:
        tally, name = self._reporter.tally, target.counted_name
        tally.visit_site(target.site, target.visits, target.sent_bytes)
        if name == target.page.name:
            tally.visit(name, target.visits, target.sent_bytes, target.demand)
        else:
            # Visitors know a file of a release by its URL, but extra copies are made of the stored page.
            tally.visit(name, target.visits, target.sent_bytes)
            tally.visit(target.page.name, 0, 0, target.demand)

    def fetched(self, began: float) -> None:
        """Do nothing for a page fetched from another server, because that server has counted the request."""

    def relayed(self, target: PageTarget, size_bytes: int) -> None:
        self._reporter.tally.visit_site(target.site, 1, size_bytes)

    def redirected(self, target: PageTarget, holders: list[int], began: float) -> None:
        """Do nothing: a web server never redirects to another server."""

    def failed(self) -> None:
        self._reporter.tally.failed += 1


def serve_endpoint(settings: EndpointProcessSettings) -> int:
    """Run a web server's HTTP process until SIGINT or SIGTERM. Raises DwsError if it cannot start."""
    host = advertised(settings.bind, settings.advertise)
    directory = settings.data / HTTP_DIRECTORY
    certificate = certificate_of(settings.http.tls_cert, settings.http.tls_key)

    def on_listening(port: int) -> None:
        url = url_of(host, port, certificate is not None)
        _log.info("%s serves HTTP at %s", settings.name, url)
        announce(directory, ROLE, settings.name, url)
        write_atomic(directory / _PORT_FILE, f"{port}\n")

    workers = settings.http.workers
    try:
        listeners = listeners_for(workers, settings.bind, settings.http.port, _previous_port(directory))
        if workers > 1:
            return run_workers(ROLE, settings, listeners, on_listening)
        with listeners[0] as listener:
            _run(settings, listener, on_listening)
        return 0
    finally:
        withdraw(directory)


def serve_as_worker(settings: EndpointProcessSettings, worker: Worker) -> None:
    _run(settings, worker.listening_socket(), is_first=worker.number == 0)


def _run(
    settings: EndpointProcessSettings,
    listener: socket.socket,
    on_listening: Callable[[int], None] = lambda port: None,
    is_first: bool = True,
) -> None:
    """Serve HTTP on `listener`. Only the first worker writes the TLS certificate's expiry time to disk."""

    def on_certificate(expiry: datetime) -> None:
        if not is_first:
            return
        try:
            write_atomic(settings.data / HTTP_DIRECTORY / CERTIFICATE_END_FILE, f"{expiry.timestamp():.0f}\n")
        except OSError as error:
            _log.warning("cannot record the certificate's expiry for the web server: %s", error)

    certificate = certificate_of(settings.http.tls_cert, settings.http.tls_key)
    app_settings = EndpointSettings(
        settings.name, settings.server, settings.balancer, advertised(settings.bind, settings.advertise),
        settings.http.listings, settings.keys, settings.place, settings.http.cache_bytes,
    )  # fmt: skip
    with closing(SharedPageReader(settings.data)) as reader:
        app = Endpoint(app_settings, reader)
        app.proxies = TrustedProxies(settings.http.access_log.proxies)
        with access_log_of(settings.http.access_log) as app.access_log:
            run_http(app, listener, on_listening, certificate=certificate, on_certificate=on_certificate)


def _previous_port(directory: Path) -> int:
    """Return the port that this process used last time, or 0 if it is unknown."""
    try:
        port = int((directory / _PORT_FILE).read_text("ascii"))
    except (OSError, ValueError):
        return 0
    return port if 0 < port <= PORT_MAX else 0
