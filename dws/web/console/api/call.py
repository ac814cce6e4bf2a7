"""What a handler of the API gets: one request, its caller, and the services of the console's process."""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from msgspec import Struct

from dws.deploy.site import Site
from dws.doctor.background import Doctor
from dws.sdk.async_client import AsyncClient
from dws.sdk.transport.config_watch import ConfigWatch
from dws.web.base.log_reading import LogReading
from dws.web.console.requests.authentication import Authenticator
from dws.web.console.requests.caller import Caller
from dws.web.console.requests.seen import Fact, GuardedClient, Seen, file_fact, history_fact
from dws.web.console.services.downloads import Downloads
from dws.web.console.services.file_sources import FileSources
from dws.web.console.services.links import Links
from dws.web.console.services.site_runner import SiteRunner
from dws.web.monitoring.routes import MonitoringRoutes
from dws.web.server.bodies import BodyReader
from dws.web.server.exchange import Exchange
from dws.web.sites.uploads import UploadHandler

_Result = TypeVar("_Result")


class Services(Struct, frozen=True, kw_only=True):
    """The long-lived objects that all requests share.

    Attributes:
        client: A client with a node's rights. A handler must check the caller's rights before it uses this.
        uploads: Returns a handler that writes with the given client.
        gateway_url: The URL at which visitors reach the HTTP gateway, or "" if it is unknown.
        spool: The directory for the files of deploys, or None for the system's temporary directory.
    """

    client: AsyncClient
    watch: ConfigWatch
    authenticator: Authenticator
    uploads: Callable[[AsyncClient], UploadHandler]
    links: Links
    sources: FileSources
    downloads: Downloads
    sites: SiteRunner
    monitoring: MonitoringRoutes
    doctor: Doctor
    logs: LogReading
    key_file: Path | None = None
    gateway_url: str
    spool: Path | None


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
