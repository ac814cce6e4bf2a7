"""The console's process: its settings and its front end."""

import logging
import shutil
import time
from pathlib import Path
from typing import Final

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
from dws.gateway.link import ClusterLink
from dws.gateway.process import FrontEndApp, Process
from dws.gateway.settings import ProcessSettings
from dws.http.monitoring.routes import MonitoringRoutes
from dws.http.uploads import UploadHandler
from dws.httpd.exchange import Exchange
from dws.protocol.addresses import is_loopback
from dws.protocol.limits import MIB
from dws.sdk.client import Client

_log = logging.getLogger("dws.console")

_SPOOL_DIRECTORY: Final = "deploys"


class ConsoleSettings(ProcessSettings, frozen=True, kw_only=True):
    """The settings of a console.

    Attributes:
        console_hosts: The console's own host names, which get certificates.
        gateway_url: The URL at which visitors reach the HTTP gateway, for links to sites.
    """

    port: int = 9001
    cache_bytes: int = 128 * MIB  # only for the read-ahead of downloads
    console_hosts: tuple[str, ...] = ()
    gateway_url: str = ""

    def __post_init__(self) -> None:
        if self.keys is None and not is_loopback(self.bind):
            raise ConfigError(
                f"the console cannot listen on {self.bind}: on a cluster without keys it has no login, so it"
                " listens only on loopback. Use --bind 127.0.0.1, or give the cluster keys with --keys"
            )

    @property
    def host(self) -> str:
        return next(iter(self.console_hosts), super().host)

    @property
    def certificate_hosts(self) -> tuple[str, ...]:
        return self.console_hosts


class ConsoleFrontEnd(FrontEndApp):
    def __init__(self, link: ClusterLink, settings: ConsoleSettings) -> None:
        client, watch, balancer, permission = link.client, link.watch, link.balancer, link.permission()
        self._services = services = Services(
            client=client,
            watch=watch,
            authenticator=Authenticator(permission, watch),
            uploads=UploadHandler(client, settings.name, permission=permission, send_error=send_error),
            links=Links(link),
            sites=SiteRunner(Client(balancer, key=link.key, place=settings.place)),
            traffic=TrafficHistory(time.time()),
            monitoring=MonitoringRoutes(link.calls, balancer, settings.name),
            doctor=Doctor(balancer, settings.keys),
            gateway_url=settings.gateway_url,
            spool=_empty_spool(settings.data) if settings.data else None,
        )
        self._console = Console(services, Assets())
        self._sampler = link.loop.create_task(sample_traffic(client, services.traffic))
        services.monitoring.start()

    async def __rsgi__(self, request: Exchange, _: Exchange) -> None:
        await self._console.handle(request)

    def ending(self) -> None:
        services = self._services
        self._sampler.cancel()
        services.doctor.stop()
        services.monitoring.close()
        services.uploads.ending()

    def close(self) -> None:
        self._services.sites.close()


class ConsoleProcess(Process[ConsoleSettings]):
    role = "console"

    def on_listening(self, port: int) -> None:
        settings, url = self.settings, self.url(port)
        _log.info("%s serves the console of the cluster %s at %s", settings.name, settings.balancer, url)
        if not (is_loopback(settings.bind) or settings.https.is_https):
            _log.warning("the console has no HTTPS, so access keys cross the network unencrypted")
        super().on_listening(port)

    def front_end(self, link: ClusterLink, port: int) -> ConsoleFrontEnd:
        return ConsoleFrontEnd(link, self.settings)


def _empty_spool(data: Path) -> Path:
    """Return the directory for the files of deploys, without any that a killed console has left there."""
    spool = data / _SPOOL_DIRECTORY
    if spool.exists():
        shutil.rmtree(spool)
    spool.mkdir(mode=0o700, parents=True)
    return spool
