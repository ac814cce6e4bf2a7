"""The HTTP process of a web server: it serves the pages on that server's disk and reports request counts."""

import asyncio
import logging
import random
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Final

from msgspec.structs import asdict

from dws.nodes.endpoint_process import CERTIFICATE_END_FILE, HTTP_DIRECTORY, EndpointProcessSettings
from dws.protocol.addresses import PORT_MAX
from dws.protocol.limits import DELAY_MAX_S, DELAY_NOISE_S
from dws.protocol.urls import DOCTOR, READY
from dws.runtime.files.atomic_files import write_atomic
from dws.stores.pages.page_reader import SharedPageReader
from dws.web.base.auth.permission import own_hosts
from dws.web.base.content.bodies import LocalStore
from dws.web.base.health import send_health
from dws.web.base.link import ClusterLink
from dws.web.base.process import Process
from dws.web.base.settings import ProcessSettings
from dws.web.monitoring.counters import VisitReporter
from dws.web.server.exchange import Exchange
from dws.web.sites.application import Application
from dws.web.sites.static.pipeline import Pipeline
from dws.web.sites.static.routes import PageTarget

_log = logging.getLogger("dws.http.endpoint")

#: The file, in this process's directory, that records the last port used.
_PORT_FILE: Final = "port"
#: The readiness probe fails if the web server has not replied for this long.
_READY_S: Final = 5.0
#: The range of the time between samples of the loop's lag. CPU quotas pause a process at a fixed rate.
_INTERVAL_S: Final = (0.05, 0.15)
#: The weight of a new sample in the moving average.
_SAMPLE_WEIGHT: Final = 0.3


class _LoopLag:
    """A moving average of how late the loop runs a timer. Response times do not show this wait.

    `on_lag` is called after each sample while the lag is more than noise, and once more when it has ended.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_lag: Callable[[], None]) -> None:
        self.lag_s = 0.0
        self._loop = loop
        self._on_lag = on_lag
        self._schedule()

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        wait_s = random.uniform(*_INTERVAL_S)
        self._timer = self._loop.call_later(wait_s, self._sample, time.monotonic() + wait_s)

    def _sample(self, due: float) -> None:
        before_s = self.lag_s
        self.lag_s += _SAMPLE_WEIGHT * (max(0.0, time.monotonic() - due) - before_s)
        self._schedule()
        if max(before_s, self.lag_s) > DELAY_NOISE_S:
            self._on_lag()


class EndpointSettings(ProcessSettings, frozen=True, kw_only=True):
    """The settings of a web server's HTTP endpoint.

    Attributes:
        server: The web server's ROUTER endpoint.
        store: The web server's data directory.
        listings: If True, a folder without an index page shows a directory listing.
    """

    data: Path
    server: str
    store: Path
    listings: bool = False


class Endpoint(Application):
    """The front end of a web server. Only the first worker writes the certificate's expiry time to disk."""

    def __init__(self, link: ClusterLink, settings: EndpointSettings, is_first: bool) -> None:
        self._reader = SharedPageReader(settings.store)
        super().__init__(link, settings, own_hosts(settings.host))
        self._expiry_file = settings.data / CERTIFICATE_END_FILE if is_first else None
        self._reporter = VisitReporter(link.calls, settings.server)
        self.observe = self._reporter.tally.took
        self._lag = _LoopLag(link.loop, self._report)
        self._local = link.bodies.local = LocalStore(self._reader, self._reporter.tally.damage)
        self.pipeline = Pipeline(
            link, self.apps, self.permission, self.proxies, self, listings=settings.listings,
            relays=self.relays,
        )  # fmt: skip

    def tick(self, now: float) -> None:
        self._report()
        self._reader.close_deleted()

    def count_proxied(self, site: str, size_bytes: int) -> None:
        self._reporter.tally.visit_site(site, 1, size_bytes)

    def _report(self) -> None:
        self._reporter.tally.lag_s = min(self._lag.lag_s, DELAY_MAX_S)
        self._reporter.report()

    def on_certificate(self, expiry: datetime) -> None:
        if self._expiry_file is not None:
            try:
                write_atomic(self._expiry_file, f"{expiry.timestamp():.0f}\n")
            except OSError as error:
                _log.warning("cannot record the certificate's expiry for the web server: %s", error)

    def close(self) -> None:
        super().close()
        self._lag.close()
        self._local.close()
        self._reader.close()

    async def check_health(self, request: Exchange, path: str) -> None:
        if path == DOCTOR:
            await super().check_health(request, path)
            return
        reporter = self._reporter
        is_ready = reporter.number >= 0 and time.monotonic() - reporter.answered_at < _READY_S
        problem = "not connected to the cluster" if path == READY and not is_ready else ""
        send_health(request, self.name, problem, as_json=path != READY)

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

    def fetched(self, target: PageTarget, began: float, size_bytes: int) -> None:
        """Count only the site, because the other server has counted the request and its time."""
        self._reporter.tally.visit_site(target.site, 1, size_bytes)

    def redirected(self, target: PageTarget, holders: list[int], began: float) -> None:
        """Do nothing: a web server never redirects to another server."""

    def failed(self) -> None:
        self._reporter.tally.failed += 1


class HttpEndpointProcess(Process[EndpointSettings]):
    role = "http"
    sends_heartbeats = False  # the web server reports on its endpoint

    def __init__(self, given: EndpointProcessSettings) -> None:
        settings = EndpointSettings(
            name=given.name, balancer=given.balancer, bind=given.bind, advertise=given.advertise,
            data=given.data / HTTP_DIRECTORY, keys=given.keys, place=given.place, server=given.server,
            store=given.data, **asdict(given.http),
        )  # fmt: skip
        super().__init__(settings)
        self.worker_settings = given

    def front_end(self, link: ClusterLink, port: int) -> Endpoint:
        return Endpoint(link, self.settings, is_first=self.worker_number == 0)

    def on_listening(self, port: int) -> None:
        _log.info("%s serves HTTP at %s", self.settings.name, self.url(port))
        super().on_listening(port)
        write_atomic(self.settings.data / _PORT_FILE, f"{port}\n")

    def previous_port(self) -> int:
        """Return the port that this process used last time, or 0 if it is unknown."""
        try:
            port = int((self.settings.data / _PORT_FILE).read_text("ascii"))
        except (OSError, ValueError):
            return 0
        return port if 0 < port <= PORT_MAX else 0
