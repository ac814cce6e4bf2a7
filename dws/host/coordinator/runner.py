"""Observes the cluster, and carries out the coordinator's steps."""

import logging
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from dws.auth.keys import ClusterKeys
from dws.errors import DwsError
from dws.host.coordinator import steps
from dws.host.coordinator.plan import plan
from dws.host.coordinator.steps import REPORT_TIMEOUT_S
from dws.host.coordinator.votes import ETCD_MAJORITY
from dws.host.directory import HostDirectory
from dws.host.etcd.member import Member
from dws.host.etcd.seats import peers_of
from dws.host.link.client import fetch_reports
from dws.host.moving.rules import locations_in, with_locations
from dws.host.pace import POLL_S, Pace
from dws.host.report import HostReport
from dws.host.roster import Host, Roster
from dws.host.roster_store import RosterStore
from dws.protocol.messages import LEADING, ClusterStatus

if TYPE_CHECKING:
    from dws.host.etcd.admin import EtcdAdmin

_log = logging.getLogger("dws.hosts")

_AFTER_STEP_S: Final = 0.05
#: How often a cluster with nothing to do is examined, unless its roster changes.
_IDLE_S: Final = 10.0
_LOG_WAITING_S: Final = 60.0

#: Steps fail for this long in normal operation, for example until a new etcd member has started.
QUIET_S: Final = 15.0


class Obstacles:
    """Remembers since when each obstacle has existed, so that only a lasting one is shown with its error."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def describe(self, awaited: Mapping[str, str], now: float) -> str:
        """Return a text that can follow "waiting for". `awaited` maps each obstacle to its error or to ""."""
        self._since = {text: self._since.get(text, now) for text in awaited}
        return ", and for ".join(
            f"{text} ({error})" if error and now >= self._since[text] + QUIET_S else text
            for text, error in awaited.items()
        )


class Coordinator:
    """Changes the cluster while this host's balancer is the leader. Use it from one thread.

    Two coordinators can overlap after a failover. That is safe, because the roster changes by
    compare-and-swap, and etcd and the balancer refuse what would cost a majority or a last copy.
    """

    def __init__(self, directory: HostDirectory, host_id: str, store: RosterStore) -> None:
        self.waiting_for = ""
        self._directory = directory
        self._host_id = host_id
        self._store = store
        self._silent: set[str] = set()
        """The leaving hosts that did not answer. Steps in quick succession do not wait for them again."""
        self._obstacles = Obstacles()
        self._pace = Pace()
        self._admin: EtcdAdmin | None = None
        self._idle_generation = 0
        self._idle_until = 0.0
        self._log_at = 0.0

    def step(self) -> float:
        """Take at most one step, and return the pause before the next call."""
        reasons: dict[str, str] = {}
        try:
            has_acted = self._step(reasons)
        except (DwsError, OSError) as error:
            has_acted, reasons = False, {"the cluster to answer": str(error)}
        now = time.monotonic()
        self.waiting_for = self._obstacles.describe(reasons, now)
        if has_acted or not reasons:
            self._log_at = 0.0
        elif now >= self._log_at:
            if self._log_at:
                _log.warning("still waiting for %s", self.waiting_for)
            self._log_at = now + _LOG_WAITING_S
        if has_acted:
            return _AFTER_STEP_S
        self._silent.clear()
        pause_s = self._pace.pause_s(now) if reasons else max(POLL_S, self._idle_until - now)
        # An idle coordinator keeps its connections, because TLS handshakes cost more than its requests.
        if pause_s == POLL_S:
            self._disconnect()
        return pause_s

    def _step(self, reasons: dict[str, str]) -> bool:
        """Return True if a step was taken. Record each obstacle in `reasons`, mapped to its error or ""."""
        roster = self._store.read()
        self._pace.note(roster, time.monotonic())
        host = roster.host(self._host_id)
        is_idle = roster.generation == self._idle_generation and time.monotonic() < self._idle_until
        if host is None or is_idle:
            return False
        self._idle_until = 0.0
        if host.runs_balancer and _leads(host, status := self._store.client.status()):
            seen = steps.Observation(roster, status, self._reports(roster), self._members(roster, reasons))
            if self._store.read() != roster or self._take_first(seen, reasons):
                return True
        else:
            self._disconnect()
        if not reasons and not any(each.state.is_leaving for each in roster.hosts):
            self._idle_generation, self._idle_until = roster.generation, time.monotonic() + _IDLE_S
        return False

    def _reports(self, roster: Roster) -> dict[str, HostReport]:
        hosts = [host for host in roster.hosts if host.id not in self._silent]
        # The key file is read again, because it changes when the keys are rotated.
        reports = fetch_reports(hosts, ClusterKeys.load(self._directory.keys), REPORT_TIMEOUT_S)
        self._silent |= {host.id for host in hosts if host.state.is_leaving and host.id not in reports}
        return reports

    def _members(self, roster: Roster, reasons: dict[str, str]) -> tuple[Member, ...]:
        if not roster.etcd_id:
            self._disconnect()  # a later etcd may have the addresses of a discarded one
            return ()
        try:
            return self._etcd(roster).members()
        except DwsError as error:
            reasons[ETCD_MAJORITY] = str(error)
            return ()

    def _take_first(self, seen: steps.Observation, reasons: dict[str, str]) -> bool:
        """Try the planned steps until one succeeds, so that a stuck change does not hold up the others."""
        for step in plan(seen):
            if isinstance(step, steps.Wait):
                reasons.setdefault(step.text, "")
                continue
            try:
                self._take(step, seen.roster)
            except DwsError as error:
                reasons[f'the step "{step.text}"'] = str(error)
            else:
                _log.info("%s", step.text)
                return True
        return False

    def _take(self, step: steps.Action, roster: Roster) -> None:
        client = self._store.client
        match step:
            case steps.Save(roster=changed):
                self._store.change(lambda current: changed if current == roster else current)
            case steps.AddLearner():
                self._etcd(roster).add_learner(step.peer_url)
            case steps.PromoteLearner():
                self._etcd(roster).promote(step.member.id)
            case steps.RemoveMember():
                self._etcd(roster).remove(step.member.id)
            case steps.DrainServer():
                client.drain(step.server.name, step.server.number, fewer_copies=step.fewer_copies)
            case steps.ForgetNode():
                client.forget(step.name, step.number, force=step.force)
            case steps.ForgetGateway():
                client.forget_front_end(step.name)

    def _etcd(self, roster: Roster) -> "EtcdAdmin":
        """Return the administrator of etcd. Steps in quick succession share its TLS connections."""
        from dws.host.etcd.admin import EtcdAdmin

        # The stored roster may not have this host's new address yet, for which its certificate is made.
        saved = locations_in(self._directory.roster() or roster, self._host_id)
        peers = peers_of(self._directory, with_locations(roster, saved.hosts))
        if self._admin is None or self._admin.peers != peers:
            self._disconnect()
            self._admin = EtcdAdmin(peers)
        return self._admin

    def _disconnect(self) -> None:
        if self._admin is not None:
            self._admin.close()
            self._admin = None


def _leads(host: Host, status: ClusterStatus) -> bool:
    return all(each.endpoint == host.balancer.endpoint for each in status.balancers if each.state == LEADING)
