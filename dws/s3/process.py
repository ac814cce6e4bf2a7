"""The S3 gateway process: its listener, workers, cluster connection and health checks.

The liveness and readiness checks need no authentication, and their paths cannot clash with a bucket.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.auth.keyring import keyring_of
from dws.errors import ConfigError, DwsError
from dws.gateway.auth.csrf import own_hosts
from dws.gateway.auth.key_use import KeyUseLog
from dws.gateway.content.bodies import Bodies
from dws.gateway.content.builtin_pages import RETRY_AFTER
from dws.gateway.sites.site_files import SiteFiles
from dws.httpd.access_log import AccessLog, access_log_of
from dws.httpd.certificates import certificate_of, url_of
from dws.httpd.exchange import Exchange
from dws.httpd.headers import TEXT_HEADERS
from dws.httpd.server import listeners_for
from dws.httpd.workers import Worker, run_workers
from dws.https.front import HttpsFront, redirect_listeners
from dws.https.settings import HttpsSettings
from dws.primitives.cache import Cache
from dws.protocol.limits import CACHE_BYTES
from dws.protocol.messages import Ping
from dws.runtime.endpoints import announce, withdraw
from dws.runtime.optional_dependencies import has_tokens, how_to_install
from dws.runtime.processes import AccessLogSettings
from dws.s3.addressing import Addressing
from dws.s3.auth.anonymous import AnonymousReads
from dws.s3.auth.authentication import Authenticator
from dws.s3.context.object_cache import ObjectCache
from dws.s3.context.spans import SpanReader
from dws.s3.context.storage import Storage
from dws.s3.gateway import S3Gateway
from dws.s3.hosts import HostCheck
from dws.s3.operations.reading import ObjectReader
from dws.s3.routing import Operations
from dws.s3.virtual_hosts import VirtualHosts
from dws.s3.wire.bodies import UploadLimits
from dws.s3.wire.targets import READS
from dws.sdk.async_client import AsyncClient
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.config_watch import ConfigWatch
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher

_log = logging.getLogger(__name__)

_ROLE: Final = "s3"
_LIVE: Final = "/_dws/livez"
_READY: Final = "/_dws/readyz"


class S3GatewaySettings(Struct, frozen=True, kw_only=True):
    """Settings of an S3 gateway. Most fields mean the same as in the HTTP gateway (dws/http/gateway.py)."""

    name: str
    balancer: str
    bind: str
    advertise: str
    port: int
    data: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    https: HttpsSettings = HttpsSettings()
    keys: Path | None = None
    place: str = ""
    access_log: AccessLogSettings = AccessLogSettings()
    workers: int = 1
    cache_bytes: int = CACHE_BYTES
    s3_hosts: tuple[str, ...] = ()
    """All host names by which clients reach this gateway; empty if they are not configured."""
    s3_domains: tuple[str, ...] = ()
    """The host names below which each subdomain is a bucket."""
    s3_region: str = ""


class _Application:
    """The S3 gateway as an application for the HTTP server (dws/httpd/service.py)."""

    def __init__(self, settings: S3GatewaySettings, access_log: AccessLog | None, is_first: bool) -> None:
        self.access_log = access_log
        self._settings = settings
        self._keyring = keyring_of(settings.keys)
        self._limits = UploadLimits()
        self._advertise = settings.advertise or settings.bind
        self._hosts = VirtualHosts(
            settings.s3_domains, (*settings.s3_hosts, self._advertise), is_strict=bool(settings.s3_hosts)
        )
        names = (*settings.s3_hosts, *settings.s3_domains)
        self.https = HttpsFront(settings.name, settings.https, self._keyring, settings.data, names, is_first)

    def __rsgi_init__(self, loop: asyncio.AbstractEventLoop) -> None:
        settings, keyring = self._settings, self._keyring
        secure = keyring.secure if keyring else None
        self._calls = LeaderCalls(loop, settings.balancer, secure, place=settings.place)
        self._runner = LoopRunner(self._calls, key=keyring.key if keyring else None)
        lookups = LookupBatcher(self._calls, settings.balancer)
        self._lease = LeaseKeeper(self._calls, settings.balancer)
        self._watch = ConfigWatch(self._calls, settings.balancer, lookups)
        cache = Cache(settings.cache_bytes)
        fetcher = PageFetcher(self._runner, cache)
        bodies = Bodies(cache, lookups, fetcher)
        spans = SpanReader(self._runner, fetcher, bodies)
        storage = Storage(AsyncClient(self._runner), self._watch, spans, settings.s3_region)
        anonymous = AnonymousReads(cache, self._lease, lookups, SiteFiles(cache, lookups, fetcher))
        reader = ObjectReader(
            storage, ObjectCache(cache, self._lease, lookups, storage.client), bodies, anonymous
        )
        operations = Operations(
            storage, reader, HostCheck(storage, self._hosts.own_hosts, bool(settings.s3_hosts))
        )
        authenticator = Authenticator(keyring, storage.current_config, KeyUseLog(storage.client).note)
        self._addressing = Addressing(self._hosts, storage.has_bucket_now)
        self._gateway = S3Gateway(
            operations.handle, authenticator, self._limits, self._addressing, own_hosts(self._advertise)
        )
        self.https.start(storage.client, self._watch)

    async def __rsgi__(self, exchange: Exchange, _: Exchange) -> None:
        is_health_check = exchange.path in (_LIVE, _READY) and exchange.method in READS
        if not (is_health_check and self._addressing.is_for_gateway(exchange)):
            await self._gateway.handle(exchange)
            return
        try:
            if exchange.path == _READY:
                await self._calls.ask(self._settings.balancer, Ping(), self._calls.patience_s)
            exchange.response_str(200, TEXT_HEADERS, "ok\n")
        except DwsError as error:
            exchange.response_str(503, [*TEXT_HEADERS, RETRY_AFTER], f"{error}\n")

    def ending(self) -> None:
        self.https.stop()
        self._limits.ending()
        # Otherwise the balancer would delay writes until the leases of this process have expired.
        self._lease.release()
        self._watch.release()

    def __rsgi_del__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._runner.close()


def serve(settings: S3GatewaySettings) -> int:
    """Run an S3 gateway until SIGINT or SIGTERM."""
    # The S3 gateway never redirects, so unlike the HTTP gateway it does not need its public address.
    host = settings.advertise or settings.bind

    def listening(port: int) -> None:
        url = url_of(host, port, settings.https.is_https)
        _log.info("%s serves the S3 API for the cluster %s at %s", settings.name, settings.balancer, url)
        if settings.data is not None:
            announce(settings.data, _ROLE, settings.name, url)

    if keyring_of(settings.keys) is None:
        _log.info("no cluster keys are configured: any access key may read and write all public buckets")
    elif not has_tokens():
        raise ConfigError(how_to_install())
    listeners = listeners_for(settings.workers, settings.bind, settings.port)
    with ExitStack() as stack:
        for listener in listeners:
            stack.enter_context(listener)
        plain = redirect_listeners(settings.https, settings.bind, stack)
        if settings.data is not None:
            stack.callback(withdraw, settings.data)
        if settings.workers > 1:
            return run_workers(_ROLE, settings, listeners, listening, plain=plain)
        _run(settings, listeners[0], plain, listening)
        return 0


def serve_as_worker(settings: S3GatewaySettings, worker: Worker) -> None:
    _run(settings, worker.listening_socket(), worker.plain_sockets(), is_first=worker.number == 0)


def _run(
    settings: S3GatewaySettings, listener: socket.socket, plain: Mapping[str, socket.socket],
    listening: Callable[[int], None] = lambda port: None, is_first: bool = True,
) -> None:  # fmt: skip
    with access_log_of(settings.access_log) as access_log:
        app = _Application(settings, access_log, is_first)
        app.https.run(app, listener, plain, certificate_of(settings.tls_cert, settings.tls_key), listening)
