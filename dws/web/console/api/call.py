"""What a handler of the API gets: one request, its caller, and the services of the console's process."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from msgspec import Struct

from dws.deploy.deploy import ClientLink, Link, take
from dws.deploy.site import Site
from dws.deploy.store import Look
from dws.doctor.background import Doctor
from dws.sdk.async_client import AsyncClient
from dws.sdk.client import Client
from dws.web.base.auth.permission import Permission
from dws.web.base.link import ClusterLink
from dws.web.base.log_reading import LogReading
from dws.web.base.settings import ProcessSettings
from dws.web.base.transfers.resources import FairThreads
from dws.web.console.requests.caller import Authenticator, Caller, owner_of
from dws.web.console.requests.messages import send_error
from dws.web.console.requests.seen import Fact, GuardedClient, Seen, file_fact, history_fact
from dws.web.console.services.downloads import Downloads
from dws.web.console.services.file_sources import FileSources
from dws.web.console.services.links import Links
from dws.web.console.services.spool import DEPLOY_MAX_BYTES
from dws.web.monitoring.routes import MonitoringRoutes
from dws.web.server.bodies import BodyReader
from dws.web.server.budget import SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.headers import READS
from dws.web.sites.static.routes import visitor_url
from dws.web.sites.uploads import UploadHandler

_DEPLOYS_MAX: Final = 4
#: More than the deploys can occupy, so that a rollback never waits for one.
_THREADS: Final = 2 * _DEPLOYS_MAX

_Result = TypeVar("_Result")


class _RequestedSite(Site):
    """A site whose changes name the caller's access key, and are aborted if the caller disconnects."""

    def __init__(self, call: "Call", prefix: str, on_notice: Callable[[str], None]) -> None:
        client, key = call.services.sites.client, call.caller.principal.key
        super().__init__(client, prefix, on_notice=on_notice)
        self._blocking_client = client
        self._by = "console"
        self._key_name = key.name if key else None
        # Unlike `request.is_awaited`, this flag may be read from another thread.
        self._has_left = call.request.connection.left.is_set
        self._seen = call.seen

    def run(self, work: Callable[[Site], _Result]) -> _Result:
        # The commit checks this again. Checking it first spares the user questions about a stale change.
        if self._seen.values:
            self._seen.check_site(f"{self.prefix}/", take(self._link(), Look()).state)
        return work(self)

    def _link(self, known: Mapping[bytes, bytes] | None = None) -> Link:
        return ClientLink(
            self._blocking_client, self.prefix, known, lambda: not self._has_left(), self._key_name,
            partial(self._seen.check_site, f"{self.prefix}/"),
        )  # fmt: skip


class SiteRunner:
    """The resources for running the blocking `dws.Site` API, whose steps `dws deploy` follows too."""

    def __init__(self, client: Client) -> None:
        busy = f"too many deploys are in progress at this console (limit: {_DEPLOYS_MAX}); retry later"
        self.deploys = SharedBudget(_DEPLOYS_MAX, busy)
        """Claim a share of this for work that may wait for a site's deploy lock."""
        full = "the console has no room for the files of another deploy; retry later"
        self.spool_space = SharedBudget(_DEPLOYS_MAX * DEPLOY_MAX_BYTES, full)
        self.client = client
        self.threads = FairThreads(_THREADS, "dws-site")

    def close(self) -> None:
        """Close the client, which makes running work fail, and wait for the threads."""
        self.client.close()
        self.threads.close()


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

        The work changes the site only while its releases are as the caller has seen them. This does not
        check the caller's grants.
        """
        request, notices = self.request, list[str]()
        if request.method not in READS:
            # The console's own reads would crowd out the visits in the site's log.
            request.site = f"{prefix.rstrip('/')}/"
        site = _RequestedSite(self, prefix, notices.append)
        return await self.in_thread(lambda: site.run(work)), notices

    async def in_thread(self, work: Callable[[], _Result]) -> _Result:
        """Return the result of work that can take minutes, and so stays out of the pool for short jobs."""
        return await self.services.sites.threads.run(owner_of(self.caller.principal), work)


Document = dict[str, object]
