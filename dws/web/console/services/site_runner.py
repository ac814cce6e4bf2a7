"""Runs the blocking `dws.Site` API on threads, so that the console and `dws deploy` follow the same steps."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, TypeVar

from dws.deploy.deploy import ClientLink, Link, take
from dws.deploy.site import Site
from dws.deploy.store import Look
from dws.sdk.client import Client
from dws.web.base.transfers.fair_threads import FairThreads
from dws.web.console.requests.caller import Caller, owner_of
from dws.web.console.requests.seen import Seen
from dws.web.console.services.spool import DEPLOY_MAX_BYTES
from dws.web.server.budget import SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.headers import READS

_DEPLOYS_MAX: Final = 4
#: More than the deploys can occupy, so that a rollback never waits for one.
_THREADS: Final = 2 * _DEPLOYS_MAX

_Result = TypeVar("_Result")


class _RequestedSite(Site):
    """A site whose changes name the caller's access key, and are aborted if the caller disconnects."""

    def __init__(
        self, client: Client, prefix: str, request: Exchange, caller: Caller, seen: Seen,
        on_notice: Callable[[str], None],
    ) -> None:  # fmt: skip
        super().__init__(client, prefix, on_notice=on_notice)
        self._blocking_client = client
        self._by = "console"
        self._key_name = caller.principal.key.name if caller.principal.key else None
        # Unlike `request.is_awaited`, this flag may be read from another thread.
        self._has_left = request.connection.left.is_set
        self._seen = seen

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
    def __init__(self, client: Client) -> None:
        busy = f"too many deploys are in progress at this console (limit: {_DEPLOYS_MAX}); retry later"
        self.deploys = SharedBudget(_DEPLOYS_MAX, busy)
        """Claim a share of this for work that may wait for a site's deploy lock."""
        full = "the console has no room for the files of another deploy; retry later"
        self.spool_space = SharedBudget(_DEPLOYS_MAX * DEPLOY_MAX_BYTES, full)
        self._client = client
        self._threads = FairThreads(_THREADS, "dws-site")

    async def run(
        self, request: Exchange, caller: Caller, seen: Seen, prefix: str, work: Callable[[Site], _Result]
    ) -> tuple[_Result, list[str]]:
        """Return the result of `work`, and messages for the user. This does not check the caller's grants."""
        if request.method not in READS:
            # The console's own reads would crowd out the visits in the site's log.
            request.site = f"{prefix.rstrip('/')}/"
        notices: list[str] = []
        site = _RequestedSite(self._client, prefix, request, caller, seen, notices.append)
        return await self.in_thread(caller, lambda: site.run(work)), notices

    async def in_thread(self, caller: Caller, work: Callable[[], _Result]) -> _Result:
        """Return the result of work that can take minutes, and so stays out of the pool for short jobs."""
        return await self._threads.run(owner_of(caller.principal), work)

    def close(self) -> None:
        """Close the client, which makes running work fail, and wait for the threads."""
        self._client.close()
        self._threads.close()
