"""Keeps an HTTP or S3 process's copy of the cluster's buckets, access keys and domains current.

The balancer makes a change visible only after every process that holds a lease on the configuration has heard
of it. A process whose lease has lapsed asks the balancer before it serves a request. So when a command such
as `dws access-key revoke` returns, no request that begins later is judged by the old configuration.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from dws.client.lookup import Lookup
from dws.errors import DwsError, TryAgain, Unreachable
from dws.protocol.messages import List, Listing
from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.pager import read_config
from dws.tenancy.config import ClusterConfig

_log = logging.getLogger("dws.http.config")

#: How long a request that can do without the balancer waits for it.
_BRIEF_WAIT_S: Final = 0.5
_RETRY_S: Final = 0.1
#: Periodic tasks share a lookup for this long.
_PERIODIC_AGE_S: Final = 0.5
#: A lookup that no lease covers.
_UNCONFIRMED: Final = (Lookup((CONFIG_PREFIX,), {}, None),)


class ConfigWatch:
    """The source of one process's ClusterConfig. Use it only on the event loop's thread."""

    def __init__(self, calls: LeaderCalls, balancer: str, lookups: LookupBatcher, *, has_keys: bool) -> None:
        self.config = ClusterConfig(has_keys=has_keys, is_served=True)
        """The last known configuration."""
        self.generation = 0
        """A number that increases whenever `config` changes. It is 0 until the balancer has been heard."""
        self.listeners: list[Callable[[ClusterConfig], None]] = []
        """The functions that get each new configuration before any request is served by it."""
        self._calls = calls
        self._lookups = lookups
        self._lease = LeaseKeeper(calls, balancer, only_config=True)
        self._confirmed = _UNCONFIRMED
        """The lookup whose checksum matches `config`. The lease says for how long that remains true."""
        self._loading: asyncio.Task[None] | None = None
        self._loads_begun = self._loads_done = 0
        self._probes: set[asyncio.Task[None]] = set()
        self._unreachable_until = self._looked_up_at = 0.0

    def is_current(self) -> bool:
        """Return True if `config` is known to be current without asking the balancer."""
        return self._lease.covers(self._confirmed)

    def _is_fresh(self, is_periodic: bool) -> bool:
        if is_periodic:
            return self._calls.loop.time() < self._looked_up_at + _PERIODIC_AGE_S
        return self.is_current()

    async def current(self, *, is_periodic: bool = False) -> ClusterConfig:
        """Return a configuration with every change that was complete before this call. Raises DwsError.

        With `is_periodic`, the result may be half a second older. Such a call takes no lease, which an idle
        process would otherwise renew five times a second.
        """
        if self._is_fresh(is_periodic):
            return self.config
        loads_before, began = self._loads_begun, self._calls.loop.time()
        lookup = await self._lookups.locate(CONFIG_PREFIX)
        # Any load that began after this call is new enough, even if changes keep coming.
        while not self._matches(lookup) and self._loads_done <= loads_before:
            await asyncio.shield(self._load(is_empty=not lookup.config))
        if self._matches(lookup):
            self._confirmed, self._looked_up_at = (lookup,), began
        return self.config

    async def current_within(self, timeout_s: float) -> ClusterConfig:
        """Return the `current` configuration, and wait this long for a balancer that is down."""
        deadline = self._calls.loop.time() + timeout_s
        while True:
            try:
                return await self.current()
            except (Unreachable, TryAgain):
                if self._calls.loop.time() >= deadline:
                    raise
                await asyncio.sleep(_RETRY_S)

    async def recent(self, *, is_periodic: bool = False) -> ClusterConfig:
        """Return the current configuration, or the last known one if the balancer does not reply promptly."""
        is_unreachable = self._calls.loop.time() < self._unreachable_until
        if not self._is_fresh(is_periodic) and not (is_unreachable and self._probes):
            self._probes.add(probe := self._calls.loop.create_task(self._probe(is_periodic)))
            probe.add_done_callback(self._probes.discard)
            if not is_unreachable:
                await asyncio.wait([probe], timeout=_BRIEF_WAIT_S)
                if not probe.done():
                    self._note_unreachable()
        return self.config

    def release(self) -> None:
        """Give up the lease for good, so that no change waits for this process."""
        self._lease.release()

    async def _probe(self, is_periodic: bool) -> None:
        try:
            await self.current(is_periodic=is_periodic)
            self._unreachable_until = 0.0
        except DwsError as error:
            _log.debug("using the last known buckets and domains: %s", error)
            self._note_unreachable()

    def _note_unreachable(self) -> None:
        self._unreachable_until = self._calls.loop.time() + self._calls.patience_s

    def _matches(self, lookup: Lookup) -> bool:
        return self._is_known(lookup.config, self._calls.directory.private)

    def _is_known(self, checksum: int, private: tuple[str, ...]) -> bool:
        """Return True if `config` has been loaded, and has this checksum and this `private` setting."""
        return self.generation > 0 and (checksum, private) == (self.config.checksum, self.config.private)

    def _load(self, *, is_empty: bool) -> "asyncio.Task[None]":
        """Return the running task that reads the configuration, or start one."""
        if self._loading is None or self._loading.done():
            self._loads_begun += 1
            # Most clusters have no configuration, and a listing makes the balancer sort all page names.
            may_skip = is_empty and not self.config.checksum
            self._loading = self._calls.loop.create_task(self._read(self._loads_begun, may_skip))
        return self._loading

    async def _ask_listing(self, request: List) -> Listing:
        reply = await self._lookups.ask(request)
        if not isinstance(reply, Listing):
            raise Unreachable("the balancer sent an unexpected reply to a listing")
        return reply

    async def _read(self, number: int, may_skip: bool) -> None:
        config = self.config if may_skip else await read_config(self._ask_listing, self.config)
        config = config.with_private(self._calls.directory.private)
        if not self._is_known(config.checksum, config.private):
            for prefix, page in sorted(config.withheld.items() - self.config.withheld.items()):
                _log.error("not serving %a, because this version of dws cannot read %a", prefix, page)
            self.config, self._confirmed = config, _UNCONFIRMED
            self.generation += 1
            for listener in self.listeners:
                listener(config)
        # A skipped listing rests on one caller's lookup, which may be older than those of other callers.
        self._loads_done = self._loads_done if may_skip else number
