"""The console's process: its settings, its listener, and its connections to the cluster."""

import asyncio
import logging
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.auth.keyring import keyring_of
from dws.console.api.call import Services
from dws.console.application import Console
from dws.console.assets import Assets
from dws.console.requests.authentication import Authenticator
from dws.console.requests.responses import send_error
from dws.console.services.doctor import Doctor
from dws.console.services.links import Links
from dws.console.services.site_runner import SiteRunner
from dws.console.services.traffic import TrafficHistory
from dws.console.services.traffic_sampler import sample_traffic
from dws.errors import ConfigError
from dws.gateway.auth.key_use import KeyUseLog
from dws.gateway.auth.permission import Permission
from dws.http.monitoring.routes import MonitoringRoutes
from dws.http.uploads import UploadHandler
from dws.httpd.access_log import AccessLog, access_log_of
from dws.httpd.certificates import certificate_of, url_of
from dws.httpd.exchange import Exchange
from dws.httpd.server import listen
from dws.https.front import HttpsFront, redirect_listeners
from dws.https.settings import HttpsSettings
from dws.protocol.addresses import is_loopback
from dws.runtime.endpoints import announce, withdraw
from dws.runtime.processes import AccessLogSettings
from dws.sdk.async_client import AsyncClient
from dws.sdk.client import Client
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.config_watch import ConfigWatch
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lookup_batcher import LookupBatcher

_log = logging.getLogger("dws.console")

_ROLE: Final = "console"
_SPOOL_DIRECTORY: Final = "deploys"


class ConsoleSettings(Struct, frozen=True, kw_only=True):
    """The settings of a console. Most fields mean the same as in the HTTP gateway (dws/http/gateway.py).

    Attributes:
        console_hosts: The console's own host names, which get certificates.
        gateway_url: The URL at which visitors reach the HTTP gateway, for links to sites.
    """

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
    console_hosts: tuple[str, ...] = ()
    gateway_url: str = ""


class _Application:
    def __init__(self, settings: ConsoleSettings, access_log: AccessLog | None) -> None:
        self.access_log = access_log
        self._settings = settings
        self._keyring = keyring_of(settings.keys)
        self._permission = Permission(self._keyring)
        self._assets = Assets()
        self.https = HttpsFront(
            settings.name, settings.https, self._keyring, settings.data, settings.console_hosts, True
        )

    def __rsgi_init__(self, loop: asyncio.AbstractEventLoop) -> None:
        settings, keyring, permission = self._settings, self._keyring, self._permission
        balancer, key = settings.balancer, keyring.key if keyring else None
        calls = LeaderCalls(loop, balancer, keyring.secure if keyring else None, place=settings.place)
        self._runner = LoopRunner(calls, key=key)
        client, watch = (
            AsyncClient(self._runner),
            ConfigWatch(calls, balancer, LookupBatcher(calls, balancer)),
        )
        permission.config = lambda: watch.config
        permission.on_key_use = KeyUseLog(client).note
        self._services = services = Services(
            client=client,
            watch=watch,
            authenticator=Authenticator(permission, watch),
            uploads=UploadHandler(client, settings.name, permission=permission, send_error=send_error),
            links=Links(client, watch, keyring),
            sites=SiteRunner(Client(balancer, key=key, place=settings.place)),
            traffic=TrafficHistory(time.time()),
            monitoring=MonitoringRoutes(calls, balancer, settings.name),
            doctor=Doctor(balancer, settings.keys),
            gateway_url=settings.gateway_url,
            spool=_empty_spool(settings.data) if settings.data else None,
        )
        self._console = Console(services, self._assets)
        self._sampler = loop.create_task(sample_traffic(client, services.traffic))
        services.monitoring.start()
        self.https.start(client, watch)

    async def __rsgi__(self, request: Exchange, _: Exchange) -> None:
        await self._console.handle(request)

    def ending(self) -> None:
        services = self._services
        self.https.stop()
        self._sampler.cancel()
        services.doctor.stop()
        services.monitoring.close()
        services.uploads.ending()
        # Otherwise the balancer would delay changes until this process's lease has expired.
        services.watch.release()

    def __rsgi_del__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._services.sites.close()
        self._runner.close()


def serve(settings: ConsoleSettings) -> int:
    """Run a console until SIGINT or SIGTERM. Raises DwsError if it cannot start."""
    is_https, is_local = settings.https.is_https, is_loopback(settings.bind)
    if settings.keys is None and not is_local:
        raise ConfigError(
            f"the console cannot listen on {settings.bind}: on a cluster without keys it has no login, so it"
            " listens only on loopback. Use --bind 127.0.0.1, or give the cluster keys with --keys"
        )

    def listening(port: int) -> None:
        url = url_of(next(iter(settings.console_hosts), settings.advertise or settings.bind), port, is_https)
        _log.info("%s serves the console of the cluster %s at %s", settings.name, settings.balancer, url)
        if not (is_local or is_https):
            _log.warning("the console has no HTTPS, so access keys cross the network unencrypted")
        if settings.data is not None:
            announce(settings.data, _ROLE, settings.name, url)

    with ExitStack() as stack:
        listener = stack.enter_context(listen(settings.bind, settings.port))
        plain = redirect_listeners(settings.https, settings.bind, stack)
        if settings.data is not None:
            stack.callback(withdraw, settings.data)
        app = _Application(settings, stack.enter_context(access_log_of(settings.access_log)))
        app.https.run(app, listener, plain, certificate_of(settings.tls_cert, settings.tls_key), listening)
    return 0


def _empty_spool(data: Path) -> Path:
    """Return the directory for the files of deploys, without any that a killed console has left there."""
    spool = data / _SPOOL_DIRECTORY
    if spool.exists():
        shutil.rmtree(spool)
    spool.mkdir(mode=0o700, parents=True)
    return spool
