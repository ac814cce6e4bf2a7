"""The process of `dws serve gateway`: the sites, and optionally S3 and the console, on one cluster link."""

import logging
from contextlib import ExitStack

from dws.errors import Refused
from dws.web.base.api_front_end import ApiFrontEnd
from dws.web.base.link import ClusterLink
from dws.web.base.process import FrontEndApp
from dws.web.console.process import ConsoleFrontEnd, warn_if_unencrypted
from dws.web.gateway.bulk_rules import bulk_rules
from dws.web.gateway.reports import ReportRoutes
from dws.web.gateway.router import Router
from dws.web.gateway.settings import CombinedSettings
from dws.web.s3.process import S3FrontEnd
from dws.web.server.certificates import url_of
from dws.web.server.handover.bulk_worker import BulkRule
from dws.web.server.server import listen
from dws.web.sites.gateway import GatewayProcess

_log = logging.getLogger("dws.http.gateway")


class CombinedProcess(GatewayProcess):
    settings: CombinedSettings
    tls_labels = ("s3", "console")

    def prepare(self, stack: ExitStack) -> None:
        settings = self.settings
        super().prepare(stack)
        for role, port in settings.api_ports.items():
            try:
                self.extra_listeners[role] = stack.enter_context(listen(settings.bind, port))
            except Refused as error:
                raise Refused(f"{error} with --{role}-port") from None

    def bulk_rules(self) -> dict[str, BulkRule]:
        return bulk_rules(self.settings)

    def urls(self, port: int) -> dict[str, str]:
        settings, is_https = self.settings, self.settings.https.is_https
        urls = settings.names.urls(port, is_https) if settings.hostname else {}
        given = {"s3": (*settings.s3_hosts, *settings.s3_domains), "console": settings.console_hosts}
        for role, hosts in given.items():
            if listener := self.extra_listeners.get(role):
                urls[role] = url_of(next(iter(hosts), settings.host), listener.getsockname()[1], is_https)
        return urls | super().urls(port)

    def on_listening(self, port: int) -> None:
        settings, urls = self.settings, self.urls(port)
        if settings.has_s3:
            _log.info("%s serves the S3 API at %s", settings.name, urls["s3"])
        if settings.has_console:
            _log.info("%s serves the console at %s", settings.name, urls["console"])
            warn_if_unencrypted(settings)
        super().on_listening(port)

    def front_end(self, link: ClusterLink, port: int) -> FrontEndApp:
        settings, counts = self.settings, self.request_counts()
        apis: list[ApiFrontEnd] = []
        if settings.has_s3:
            apis.append(S3FrontEnd(link, settings.for_s3(), counts))
        if settings.has_console:
            console = settings.for_console(self.public_url(port))
            # Deploys normally arrive at the bulk workers, so those get the first spool directories.
            spool_number = (self.worker_number - settings.workers) % settings.processes
            apis.append(ConsoleFrontEnd(link, console, counts, spool_number))
        sites = self.sites(link, port, apis)
        sites.reports = ReportRoutes(link, settings)
        return Router(settings, sites, {api.role: api for api in apis}) if apis else sites
