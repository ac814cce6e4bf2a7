"""Keeps a copy of the leader's catalog on a host that runs no balancer.

The host's gateway reads the copy while no balancer answers, and `dws host recover` starts from it. If the
only balancer moves to this host, the copy follows it to its last decision, and then becomes the catalog.
"""

import logging
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.disk.archive import catalog_exists
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.copy_store import CopyStore, follow_copy, open_copy
from dws.catalog.disk.findings import damage_in
from dws.catalog.disk.shared_catalog_store import REPLACED_NAME, discard_catalog, install_copy
from dws.errors import DwsError, Refused, Stale
from dws.host.agent.output import FailureLog
from dws.host.copy_recovery import cancel_promotion, give_copy_to_balancer
from dws.host.directory import HostDirectory
from dws.host.roster import Host, Roster
from dws.host.shared_settings import scrub_config
from dws.nodes.catalog.scrubber import CatalogScrubber
from dws.nodes.catalog_snapshots import NodeRequests, fetch_catalog
from dws.primitives.stored_times import credible
from dws.protocol.config import Config
from dws.protocol.messages import Error, Follow, Followed, Horizon
from dws.runtime.endpoints import SERVERS_OFFSET, with_offset
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.isolation import IsolatedProcess
from dws.runtime.processes import Backoff
from dws.stores.check_schedule import CheckSchedule
from dws.stores.lmdb_space import is_out_of_space
from dws.stores.repairs import report_repair
from patterns.zeromq.curve import Secure

_log = logging.getLogger("dws.host")

_IDLE_S: Final = 0.25
#: The pause on a host that needs no copy. A new roster ends it.
_RETIRED_S: Final = 5.0
_RETRY_S: Final = 0.1
_AFTER_FAILURE_S: Final = 5.0
#: A restarted balancer has lost the pending poll, so the timeout is short. It grows on a slow link.
_TIMEOUT_MIN_S: Final = 1.5
_TIMEOUT_MAX_S: Final = 6.0
#: A copy is reported as behind after this long.
_BEHIND_S: Final = 15.0


class CopyProcess:
    """The copy and its scrubber, in child processes, so that a damaged file cannot crash the agent."""

    def __init__(self, path: Path, config: Config) -> None:
        self._path = path
        self._child = IsolatedProcess()
        try:
            self.head, is_checked = self._child.call(open_copy, path)
        except BaseException:
            self._child.close()
            raise
        self.scrubber = CatalogScrubber(path, CheckSchedule(config, time.monotonic(), is_checked=is_checked))

    def follow(self, entries: list[bytes], horizon: Horizon | None) -> None:
        self.head = self._child.call(follow_copy, self._path, entries, horizon)

    def close(self) -> None:
        self.scrubber.close()
        self._child.close()


class CatalogCopy:
    """Follows the leader. One thread calls `step`. `situation` returns the roster and this host's entry."""

    def __init__(
        self, directory: HostDirectory, secure: Secure | None, situation: Callable[[], tuple[Roster, Host]]
    ) -> None:
        self._settings: dict[str, str] = {}
        self._directory = directory
        self._path = directory.catalog_copy
        self._secure = secure
        self._situation = situation
        self._requests: NodeRequests | None = None
        self._store: CopyProcess | None = None
        self._needs_snapshot = False
        self._damage = ""
        self._is_current = False
        self._turn = 0
        self._timeout_s = _TIMEOUT_MIN_S
        self._snapshot_backoff = Backoff(1.0, 30.0)
        self._snapshot_at = 0.0
        self._worked_at = time.monotonic()
        self._reason = ""
        self._copying = FailureLog("copy the catalog")

    @property
    def problem(self) -> str:
        """Why the copy is behind, or "". Any thread may read this."""
        behind_s = time.monotonic() - self._worked_at
        if behind_s < _BEHIND_S:
            return ""
        return f"its copy of the catalog has been behind for {behind_s:.0f} s: {self._reason}"

    def step(self) -> float:
        """Do one exchange with a balancer, and return the pause before the next."""
        roster, host = self._situation()
        pause_s = _AFTER_FAILURE_S
        with self._copying.attempt():
            try:
                follows = not host.runs_balancer or self._directory.awaits_catalog(roster, host)
                pause_s = self._follow(roster, host) if follows else self._retire()
            except (DwsError, OSError, lmdb.Error) as error:
                self._reason = str(error)
                if damage := damage_in(error):
                    self._damage, pause_s = damage, _RETRY_S
                if damage and damage != UNREADABLE:
                    freshness.revoke(self._path)
                is_unusable = damage or isinstance(error, lmdb.Error | Refused)
                if is_unusable and not is_out_of_space(error, self._path):
                    self._needs_snapshot = True
                self.close()
                pause_s = max(pause_s, self._snapshot_at - time.monotonic())
                raise DwsError(self._reason) from error
        return pause_s

    def close(self) -> None:
        for resource in (self._requests, self._store):
            if resource is not None:
                resource.close()
        self._requests, self._store, self._is_current = None, None, False

    def _retire(self) -> float:
        """Delete the copy as soon as this host's balancer has a newer catalog."""
        self.close()
        self._worked_at = time.monotonic()
        copy_at = credible(freshness.confirmed_at(self._path), time.time())
        if self._path.exists() and freshness.confirmed_at(self._directory.balancer) > copy_at:
            freshness.revoke(self._path)
            shutil.rmtree(self._path)
        return _IDLE_S if self._path.exists() else _RETIRED_S

    def _follow(self, roster: Roster, host: Host) -> float:
        if not (balancers := roster.without_host(host.id).balancers):
            return _IDLE_S
        before, self._settings = self._settings, roster.settings
        if before != self._settings and scrub_config(before) != scrub_config(self._settings):
            self.close()
        endpoint = with_offset(balancers[self._turn % len(balancers)], SERVERS_OFFSET)
        reply = self._poll(endpoint, host)
        if isinstance(reply, Followed):
            self._apply(reply)
            if reply.is_final:
                self._take_over(roster)
            return 0.0
        self._is_current = False
        self._reason = reply.text if isinstance(reply, Error) else f"no answer from {endpoint}"
        if isinstance(reply, Error) and reply.code == Stale.code:
            return self._replace(endpoint)
        self._turn += 1
        return _RETRY_S

    def _poll(self, endpoint: str, host: Host) -> object:
        if self._store is None and not self._needs_snapshot and CopyStore.exists(self._path):
            cancel_promotion(self._directory)
            self._store = CopyProcess(self._path, scrub_config(self._settings))
        if self._store is not None:
            self._store.scrubber.poll(time.monotonic())
        self._requests = self._requests or NodeRequests(self._secure)
        head = self._store.head if self._store else None
        position = (head.epoch, head.nonce, head.decision) if head else (0, 0, 0)
        asked_at = time.monotonic()
        poll = Follow(
            host.name, *position, may_wait=self._is_current, wants_entries=True, takes_over=host.runs_balancer
        )
        reply, _ = self._requests.ask(endpoint, poll, self._timeout_s, partial(self._is_listed, endpoint))
        if not isinstance(reply, Error):
            self._timeout_s = min(_TIMEOUT_MAX_S, max(_TIMEOUT_MIN_S, 2 * (time.monotonic() - asked_at)))
        return reply

    def _is_listed(self, endpoint: str) -> bool:
        """Return False once the balancer at an endpoint has moved or left, so that nothing waits for it."""
        return with_offset(endpoint, -SERVERS_OFFSET) in self._situation()[0].balancers

    def _apply(self, reply: Followed) -> None:
        assert self._store is not None
        received_at, was_current = time.time(), self._is_current
        self._reason = "its disk or its network is too slow"
        self._store.follow(reply.entries, reply.horizon)
        self._is_current = reply.horizon is not None
        if self._is_current:
            freshness.confirm(self._path, received_at)
            self._worked_at = time.monotonic()
            freshness.revoke(self._directory.balancer)
            if not was_current:
                (self._path / REPLACED_NAME).unlink(missing_ok=True)
            # After a recovery, the catalog of this host's former balancer may have changes that were lost.
            if catalog_exists(self._directory.balancer) and not self._store.head.rebuilt:
                self._discard_former_catalog()

    def _discard_former_catalog(self) -> None:
        try:
            discard_catalog(self._directory.balancer)
        except Refused as error:
            _log.debug("this host's balancer has not stopped yet: %s", error)

    def _take_over(self, roster: Roster) -> None:
        self.close()
        give_copy_to_balancer(self._directory)
        write_atomic(
            self._directory.takeover_file(roster), "This host has received the catalog from another host.\n"
        )
        _log.info("took over the catalog")

    def _replace(self, endpoint: str) -> float:
        """Download a snapshot. Each one costs the leader disk space, so repeated downloads back off."""
        if (wait_s := self._snapshot_at - time.monotonic()) > 0:
            return wait_s
        self.close()
        self._reason = f"it is downloading the catalog from {endpoint}"
        try:
            install_copy(
                self._path, fetch_catalog(endpoint, self._secure, partial(self._is_listed, endpoint))
            )
        finally:
            self._snapshot_at = time.monotonic() + self._snapshot_backoff.after(-wait_s)
        self._needs_snapshot = False
        _log.info("copied the catalog from %s", endpoint)
        if self._damage:
            report_repair(self._path, f"the copy of the catalog was fetched again ({self._damage})")
            self._damage = ""
        return 0.0
