"""The HTTP gateway of a cluster. It is stateless, so any number of gateways may run. It has two modes.

redirect: A page request gets a 302 to the same path and query on a live server that stores the page, chosen
by load, and the browser stays on that server. Redirects are not cacheable, because a cached one could send
clients to a server that has since died. The target comes from the balancer's list of servers, never from a
request header.

proxy: The gateway serves all pages itself, so browsers do not need to reach the web servers.
"""

import asyncio
import logging
import mmap
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from time import monotonic, time
from typing import Final
from urllib.parse import parse_qs, urlsplit

import msgspec
from msgspec import Struct

from dws.auth.keyring import Keyring, keyring_of
from dws.errors import DwsError
from dws.gateway.auth.csrf import own_hosts
from dws.gateway.content.builtin_pages import JSON_HEADERS
from dws.gateway.content.urls import INDEX, TLS_ASK, WHY, name_error_status, page_name_error
from dws.http.application import Application
from dws.http.monitoring.choices import BY_BALANCER, BY_LOAD, FROM_CACHE, ROTATED, ChoiceSampler
from dws.http.monitoring.counters import ROW_BYTES, GatewayStats, VisitCounter
from dws.http.monitoring.routes import PATHS as MONITORING_PATHS
from dws.http.monitoring.routes import MonitoringRoutes
from dws.http.monitoring.usage_reports import VisitReporter
from dws.http.static.pipeline import Pipeline
from dws.http.static.routes import PageTarget
from dws.httpd.access_log import access_log_of
from dws.httpd.certificates import certificate_of, url_of
from dws.httpd.exchange import Exchange
from dws.httpd.headers import ANY_ORIGIN, NO_STORE, TEXT_HEADERS, Headers
from dws.httpd.trusted_proxies import TrustedProxies
from dws.httpd.workers import Worker, run_workers
from dws.https.front import HttpsFront, redirect_listeners
from dws.https.settings import HTTPS_PORT, HttpsSettings
from dws.protocol.addresses import host_name
from dws.protocol.config import REDIRECT
from dws.protocol.limits import CACHE_BYTES, NAME_MAX_BYTES
from dws.protocol.messages import Because, Ping, Why, to_plain
from dws.protocol.names import format_version
from dws.runtime.endpoints import advertised, announce, withdraw
from dws.runtime.processes import AccessLogSettings
from dws.stores.memory_file import memory_file
from dws.tenancy.certificates import CertificateInfo, certificate_infos
from dws.tenancy.config import ClusterConfig
from dws.tenancy.orders import ORDERS, orders_of
from patterns.address import Address

_log = logging.getLogger(__name__)

ROLE: Final = "gateway"
_DASHBOARD_PORT: Final = "dashboard"

_json = msgspec.json.Encoder()


class Gateway(Application):
    """The HTTP application of a gateway. See `GatewaySettings` for the arguments."""

    routes = (*Application.routes, *MONITORING_PATHS, WHY + "{page}", TLS_ASK)

    def __init__(
        self,
        name: str,
        balancer: str,
        mode: str = REDIRECT,
        sites: dict[str, str] | None = None,
        listings: bool = False,
        own_hosts: frozenset[str] = frozenset(),
        keyring: Keyring | None = None,
        max_stale_s: float = 0.0,
        place: str = "",
        redirects: GatewayStats | None = None,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        super().__init__(name, balancer, own_hosts, keyring, max_stale_s, place, cache_bytes)
        self.url = ""
        """The gateway's public URL, once it is known."""
        self.https: HttpsFront | None = None
        self.public_hosts: Collection[str] = ()
        """The gateway's own names that need a certificate."""
        self.has_dashboard_port = False
        """True if the monitoring routes are served only on a port of their own."""
        self._redirects = redirects or GatewayStats()
        self.observe = self._redirects.observe
        self._mode = mode
        self._sites = sites or {}
        self._listings = listings
        self._reporters: dict[int, VisitReporter] = {}

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self.pipeline = Pipeline(
            self.calls, self.runner, self.balancer, self.cache, self.apps, self.permission, self,
            redirector=self._redirect_headers if self._mode == REDIRECT else None, sites=self._sites,
            listings=self._listings, url=self.url,
        )  # fmt: skip
        self._choices = ChoiceSampler(self.calls.directory)
        self._monitoring = MonitoringRoutes(
            self.calls, self.balancer, self.name, self.pipeline.resolver.is_private, self._redirects,
            self._choices.recent, self._known_config, self._certificates,
        )  # fmt: skip
        self._monitoring.start()
        if self.https is not None:
            self.https.start(self.client, self.pipeline.watch)
        self._check_balancer()

    def _known_config(self) -> ClusterConfig | None:
        watch = self.pipeline.watch
        return watch.config if watch.generation else None

    async def _certificates(self) -> list[CertificateInfo]:
        """Return the state of the cluster's certificates, for the metrics. Raises DwsError."""
        # Most clusters have no configuration, and a listing makes the balancer sort all page names.
        if self._keyring is None or not (self.pipeline.watch.config.checksum or self.public_hosts):
            return []
        orders = orders_of([record async for record in self.client.list(ORDERS)])
        config = await self.pipeline.watch.current()
        return certificate_infos(config, orders, self._keyring.identity.public.decode(), time())

    def _check_balancer(self) -> None:
        """Warn at startup if the balancer is unreachable. Later, failing requests log their own warnings."""

        def on_reply(reply: object) -> None:
            if isinstance(reply, DwsError):
                _log.warning("%s; requests get 503 until the balancer responds", reply)

        try:
            self.calls.call(self.balancer, Ping(), self.calls.patience_s, on_reply)
        except DwsError as error:
            on_reply(error)

    def tick(self, now: float) -> None:
        servers = self.calls.directory.servers
        for number, reporter in self._reporters.items():
            if number in servers:
                # The server may have restarted at another address.
                reporter.endpoint = servers[number].endpoint
            if not reporter.tally.is_empty:
                reporter.report()

    def on_certificate(self, expiry: datetime) -> None:
        self._monitoring.certificate_end_s = expiry.timestamp()

    def ending(self) -> None:
        if self.https is not None:
            self.https.stop()
        super().ending()
        # Open dashboard streams would delay the shutdown.
        self._monitoring.close()

    def stop(self) -> None:
        self._monitoring.close()

    def _redirect_headers(self, path: str, query: str, holders: list[int]) -> Headers | None:
        """Return redirect headers for the first replica with an HTTP endpoint, or None if there is none."""
        servers = self.calls.directory.servers
        urls = [servers[number].http for number in holders if number in servers and servers[number].http]
        if not urls:
            return None
        target = f"{path}?{query}" if query else path
        headers = [("location", urls[0] + target), NO_STORE, ANY_ORIGIN]
        if len(urls) > 1:
            headers.append(("link", f"<{urls[1]}{target}>; rel=duplicate"))
        return headers

    async def readiness_error(self) -> str:
        await self.pipeline.lookups.ask(Ping())
        return ""

    async def health_error(self) -> str:
        try:
            return await self.readiness_error()
        except DwsError as error:
            return str(error)

    async def handle_reserved(self, path: str, request: Exchange) -> bool:
        is_public_port = self.has_dashboard_port and request.connection.service.label != _DASHBOARD_PORT
        if is_public_port and (path in MONITORING_PATHS or path.startswith(WHY)):
            return False
        if await self._monitoring.handle(path, request):
            return True
        if request.method not in ("GET", "HEAD"):
            return False
        if path == "/_dws/livez" and "application/json" not in request.headers.get("accept", "").lower():
            request.response_str(200, TEXT_HEADERS, "ok\n")
            return True
        if path.startswith(WHY):
            await self._why(path[len(WHY) - 1 :], request)
            return True
        if path == TLS_ASK:
            self._answer_tls_ask(request)
            return True
        return False

    def _answer_tls_ask(self, request: Exchange) -> None:
        """Tell a reverse proxy whether a name may get a certificate.

        A wildcard domain does not count, because any visitor could then cause an unlimited number of orders.
        """
        host = host_name(parse_qs(request.query_string).get("domain", [""])[0])
        if not host:
            request.response_str(400, TEXT_HEADERS, "the query must have a host name: ?domain=NAME\n")
        elif "*" not in host and (host in self.pipeline.watch.config.domains or host in self.public_hosts):
            request.response_str(200, TEXT_HEADERS, "ok\n")
        else:
            request.response_str(404, TEXT_HEADERS, "no such domain\n")

    async def _why(self, name: str, request: Exchange) -> None:
        """Respond with an explanation of the replica choice for a page, in the format of `dws why --json`."""
        if name.endswith("/"):
            name += INDEX
        problem = page_name_error(name)
        if problem:
            body = {"name": name[:NAME_MAX_BYTES], "error": f"the page name {problem}"}
            request.response_bytes(name_error_status(name), JSON_HEADERS, _json.encode(body))
            return
        page, _ = await self.pipeline.resolver.as_shown(name)
        explanation = page and await self.pipeline.lookups.ask(Why(page.name, self.place))
        if not isinstance(explanation, Because) or not explanation.version:
            body = {"name": name, "error": "there is no such page"}
            request.response_bytes(404, JSON_HEADERS, _json.encode(body))
            return
        body = to_plain(explanation) | {
            "name": name,
            "version": format_version(explanation.version),
            "place": self.place,
        }
        request.response_bytes(200, JSON_HEADERS, _json.encode(body))

    # -- MetricsRecorder ---------------------------------------------------------------------------------

    def visited(self, target: PageTarget) -> None:
        """Count visits to a page in the gateway's cache as requests to the web server that stores it."""
        holders = target.page.holders
        if (now := monotonic()) >= self._choices.due and not target.is_private:
            self._choices.note(target.name, target.page.version, holders, FROM_CACHE, now)
        if tally := self._tally_for(holders[0]):
            # It does not count for hot-page detection, because extra replicas would not reduce server load.
            tally.visit(target.counted_name, target.visits, target.sent_bytes)
            tally.visit_site(target.site, target.visits, target.sent_bytes)

    def relayed(self, target: PageTarget, size_bytes: int) -> None:
        if target.site and (tally := self._tally_for(target.page.holders[0])):
            tally.visit_site(target.site, 1, size_bytes)

    def _tally_for(self, server: int) -> VisitCounter | None:
        """Return the counters that are reported to a web server, or None if its address is unknown."""
        reporter = self._reporters.get(server)
        if reporter is None:
            known = self.calls.directory.servers.get(server)
            if known is None:
                return None
            reporter = self._reporters[server] = VisitReporter(self.calls, known.endpoint)
        return reporter.tally

    def fetched(self, began: float) -> None:
        self.observe(monotonic() - began)

    def redirected(self, target: PageTarget, holders: list[int], began: float) -> None:
        self.observe((now := monotonic()) - began)
        if now >= self._choices.due:
            without_loads = ROTATED if target.page.reads > 1 else BY_BALANCER
            reason = BY_LOAD if self.calls.directory.weights.has_estimates(now) else without_loads
            self._choices.note(target.name, target.page.version, holders, reason, now)

    def failed(self) -> None:
        self._monitoring.redirects.failed()


class GatewaySettings(Struct, frozen=True, kw_only=True):
    """The settings of a gateway process.

    Attributes:
        bind: The host to listen on. It is also advertised, unless `advertise` is set.
        data: The directory for node.json and the saved certificates.
        dashboard: The HOST:PORT that alone serves the monitoring routes, or "" for the main port.
        public_urls: The origins under which browsers reach the gateway.
        sites: Maps a host name to the prefix of its pages, such as `/www`, or "" for all pages.
        max_stale_s: The maximum staleness of pages served in proxy mode.
        place: The gateway's topology label. Nearby replicas are preferred.
    """

    name: str
    balancer: str
    bind: str
    advertise: str
    port: int
    data: Path | None = None
    mode: str = REDIRECT
    listings: bool = False
    public_urls: tuple[str, ...] = ()
    sites: dict[str, str] = {}
    max_stale_s: float = 0.0
    tls_cert: Path | None = None
    tls_key: Path | None = None
    https: HttpsSettings = HttpsSettings()
    dashboard: str = ""
    keys: Path | None = None
    place: str = ""
    access_log: AccessLogSettings = AccessLogSettings()
    workers: int = 1
    cache_bytes: int = CACHE_BYTES


def serve(settings: GatewaySettings) -> int:
    """Run a gateway until SIGINT or SIGTERM."""
    from dws.httpd.server import listen, listeners_for

    host = advertised(settings.bind, settings.advertise)

    def listening(port: int) -> None:
        url = url_of(host, port, settings.https.is_https)
        _log.info("%s serves %s at %s/", settings.name, settings.balancer, url)
        if settings.data is not None:
            announce(settings.data, ROLE, settings.name, url)

    # Validate the keys now: the gateway reports that it is up before its workers read them.
    keyring_of(settings.keys)
    listeners = listeners_for(settings.workers, settings.bind, settings.port)
    with ExitStack() as stack:
        for listener in listeners:
            stack.enter_context(listener)
        plain = redirect_listeners(settings.https, settings.bind, stack)
        if settings.dashboard:
            address = Address.parse(settings.dashboard)
            plain[_DASHBOARD_PORT] = stack.enter_context(listen(address.host, address.port))
            url = url_of(address.host, plain[_DASHBOARD_PORT].getsockname()[1], is_https=False)
            _log.info("the dashboard and the metrics are served only at %s/_dws/", url)
        if settings.data is not None:
            stack.callback(withdraw, settings.data)
        if settings.workers == 1:
            _run(settings, listeners[0], plain, GatewayStats(), listening)
            return 0
        table = stack.enter_context(memory_file("redirects"))
        table.truncate(settings.workers * ROW_BYTES)
        return run_workers(ROLE, settings, listeners, listening, (table.fileno(),), plain)


def serve_as_worker(settings: GatewaySettings, worker: Worker) -> None:
    [table] = worker.shared
    redirects = GatewayStats(memoryview(mmap.mmap(table, 0)), worker.number)
    _run(settings, worker.listening_socket(), worker.plain_sockets(), redirects, is_first=worker.number == 0)


def _run(
    settings: GatewaySettings,
    listener: socket.socket,
    plain: Mapping[str, socket.socket],
    redirects: GatewayStats,
    listening: Callable[[int], None] = lambda port: None,
    is_first: bool = True,
) -> None:
    host = advertised(settings.bind, settings.advertise)
    certificate = certificate_of(settings.tls_cert, settings.tls_key)
    hosts = own_hosts(host, settings.public_urls, settings.sites)
    keyring = keyring_of(settings.keys)
    gateway = Gateway(
        settings.name,
        settings.balancer,
        settings.mode,
        settings.sites,
        settings.listings,
        hosts,
        keyring,
        settings.max_stale_s,
        settings.place,
        redirects,
        settings.cache_bytes,
    )
    url = url_of(host, listener.getsockname()[1], settings.https.is_https)
    gateway.url = settings.public_urls[0].rstrip("/") if settings.public_urls else url
    gateway.proxies = TrustedProxies(settings.access_log.proxies)
    secure_urls = [urlsplit(it) for it in settings.public_urls if it.startswith("https://")]
    gateway.public_hosts = {*(host_name(it.netloc) for it in secure_urls), *settings.sites}
    gateway.has_dashboard_port = _DASHBOARD_PORT in plain
    gateway.https = front = HttpsFront(
        settings.name, settings.https, keyring, settings.data, gateway.public_hosts, is_first
    )
    public_port = (secure_urls[0].port or HTTPS_PORT) if secure_urls else 0
    with access_log_of(settings.access_log) as gateway.access_log:
        front.run(gateway, listener, plain, certificate, listening, gateway.on_certificate, public_port)
