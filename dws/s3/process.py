"""The S3 gateway process: its settings, its front end and its health checks.

The liveness and readiness checks need no authentication, and their paths cannot clash with a bucket.
"""

import logging
from contextlib import ExitStack
from typing import Final

from dws.errors import ConfigError, DwsError
from dws.gateway.auth.csrf import own_hosts
from dws.gateway.content.builtin_pages import RETRY_AFTER
from dws.gateway.link import ClusterLink
from dws.gateway.process import FrontEndApp, Process
from dws.gateway.settings import ProcessSettings
from dws.httpd.exchange import Exchange
from dws.httpd.headers import READS, TEXT_HEADERS
from dws.protocol.messages import Ping
from dws.runtime.optional_dependencies import has_tokens, how_to_install
from dws.s3.addressing import Addressing
from dws.s3.auth.authentication import Authenticator
from dws.s3.context.storage import Storage
from dws.s3.gateway import S3Gateway
from dws.s3.hosts import HostCheck
from dws.s3.routing import Operations
from dws.s3.virtual_hosts import VirtualHosts
from dws.s3.wire.bodies import UploadLimits

_log = logging.getLogger(__name__)

_LIVE: Final = "/_dws/livez"
_READY: Final = "/_dws/readyz"


class S3GatewaySettings(ProcessSettings, frozen=True, kw_only=True):
    """The settings of an S3 gateway."""

    port: int = 9000
    s3_hosts: tuple[str, ...] = ()
    """All host names by which clients reach this gateway; empty if they are not configured."""
    s3_domains: tuple[str, ...] = ()
    """The host names below which each subdomain is a bucket."""
    s3_region: str = ""

    @property
    def certificate_hosts(self) -> tuple[str, ...]:
        return (*self.s3_hosts, *self.s3_domains)


class S3FrontEnd(FrontEndApp):
    def __init__(self, link: ClusterLink, settings: S3GatewaySettings) -> None:
        self._lookups = link.lookups
        self._limits = UploadLimits()
        is_strict = bool(settings.s3_hosts)
        hosts = VirtualHosts(settings.s3_domains, (*settings.s3_hosts, settings.host), is_strict=is_strict)
        storage = Storage(link, settings.s3_region)
        operations = Operations(storage, HostCheck(storage, hosts.own_hosts, is_strict))
        authenticator = Authenticator(link.keyring, storage.current_config, link.key_use.note)
        self._addressing = Addressing(hosts, storage.has_bucket_now)
        self._gateway = S3Gateway(
            operations.handle, authenticator, self._limits, self._addressing, own_hosts(settings.host)
        )

    async def __rsgi__(self, exchange: Exchange, _: Exchange) -> None:
        is_health_check = exchange.path in (_LIVE, _READY) and exchange.method in READS
        if not (is_health_check and self._addressing.is_for_gateway(exchange)):
            await self._gateway.handle(exchange)
            return
        try:
            if exchange.path == _READY:
                await self._lookups.ask(Ping())
            exchange.response_str(200, TEXT_HEADERS, "ok\n")
        except DwsError as error:
            exchange.response_str(503, [*TEXT_HEADERS, RETRY_AFTER], f"{error}\n")

    def ending(self) -> None:
        self._limits.ending()


class S3Process(Process[S3GatewaySettings]):
    role = "s3"

    def prepare(self, stack: ExitStack) -> None:
        if self.keyring is None:
            _log.info("no cluster keys are configured: any access key may read and write all public buckets")
        elif not has_tokens():
            raise ConfigError(how_to_install())

    def on_listening(self, port: int) -> None:
        settings, url = self.settings, self.url(port)
        _log.info("%s serves the S3 API for the cluster %s at %s", settings.name, settings.balancer, url)
        super().on_listening(port)

    def front_end(self, link: ClusterLink, port: int) -> S3FrontEnd:
        return S3FrontEnd(link, self.settings)
