"""What a handler of the API gets: one request, its caller, and the services of the console's process."""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from msgspec import Struct

from dws.deploy.site import Site
from dws.doctor.background import Doctor
from dws.sdk.async_client import AsyncClient
from dws.sdk.client import Client
from dws.web.base.auth.permission import Permission
from dws.web.base.link import ClusterLink
from dws.web.base.log_reading import LogReading
from dws.web.base.settings import ProcessSettings
from dws.web.console.requests.authentication import Authenticator
from dws.web.console.requests.caller import Caller
from dws.web.console.requests.responses import send_error
from dws.web.console.requests.seen import Fact, GuardedClient, Seen, file_fact, history_fact
from dws.web.console.services.downloads import Downloads
from dws.web.console.services.file_sources import FileSources
from dws.web.console.services.links import Links
from dws.web.console.services.site_runner import SiteRunner
from dws.web.monitoring.routes import MonitoringRoutes
from dws.web.server.bodies import BodyReader
from dws.web.server.exchange import Exchange
from dws.web.sites.static.attribution import visitor_url
from dws.web.sites.uploads import UploadHandler

_Result = TypeVar("_Result")


class Services:
    """The long-lived objects that all requests share.

    Attributes:
        client: A client with a node's rights. A handler must check the caller's rights before it uses this.
        gateway_url: The URL at which visitors reach the HTTP gateway, or "" if it is unknown.
        spool: The directory for the files of deploys, or None for the system's temporary directory.
    """

    def __init__(
        self, link: ClusterLink, permission: Permission, settings: ProcessSettings, gateway_url: str,
        spool: Path | None,
    ) -> None:  # fmt: skip
        self.client, self.watch = link.client, link.watch
        self.key_file, self.gateway_url, self.spool = settings.keys, gateway_url, spool
        self.authenticator = Authenticator(permission, link.watch)
        self.uploads: Callable[[AsyncClient], UploadHandler]
        self.uploads = lambda it: UploadHandler(it, settings.name, link.transfers, permission, send_error)
        self.links, self.sources = Links(link), FileSources(link)
        self.downloads = Downloads(link, self.links, self.sources)
        self.sites = SiteRunner(Client(link.balancer, key=link.key, place=settings.place))
        self.monitoring = MonitoringRoutes(
            link.calls, link.balancer, settings.name, url_of=lambda name: visitor_url(name, link.watch.config)
        )
        self.doctor = Doctor(link.balancer, settings.keys)
        self.logs = LogReading(link, settings.keys)


class Call(Struct, frozen=True):
    request: Exchange
    reader: BodyReader
    caller: Caller
    services: Services
    seen: Seen

    @property
    def client(self) -> AsyncClient:
        return self.services.client

    def guarding(self, *facts: Fact) -> GuardedClient:
        """Return the client for a change that relies on some facts. Raises HttpError if one has changed."""
        self.seen.check(*facts)
        return GuardedClient(self.client, [it for it in facts if it.name in self.seen.values])

    async def guarding_file(self, name: str) -> GuardedClient:
        """Return the client for a change that relies on a file's version, and on its history setting."""
        record = await self.client.internal.record(name) if self.seen.values else None
        version = record.version if record else 0
        return self.guarding(file_fact(name, version), history_fact(self.caller.config, name))

    async def on_site(self, prefix: str, work: Callable[[Site], _Result]) -> tuple[_Result, list[str]]:
        """Run blocking work on a site. Return its result, and any messages for the user.

        The work changes the site only while its releases are as the caller has seen them.
        """
        return await self.services.sites.run(self.request, self.caller, self.seen, prefix, work)

    async def in_thread(self, work: Callable[[], _Result]) -> _Result:
        """Run blocking work on the files of a deploy."""
        return await self.services.sites.in_thread(self.caller, work)


Document = dict[str, object]
