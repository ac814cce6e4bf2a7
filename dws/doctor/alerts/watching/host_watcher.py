"""Sends the cluster's alerts while this host is the leader, and a `no-leader` alert if it reaches none.

A balancer that keeps being killed may never lead long enough for an alert, and never be away long enough for
`no-leader`. So a host also reports its own memory and killed nodes, unless the leader has done so.
"""

import logging
import time
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.doctor.alerts.control import read_state
from dws.doctor.alerts.messages import AlertState
from dws.doctor.alerts.receivers import receivers_of
from dws.doctor.alerts.watching.watcher import POLL_S, Channel, Watcher
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.hosts import no_leader_finding, process_findings
from dws.errors import DwsError, Refused
from dws.host.agent.output import FailureLog
from dws.host.directory import HostDirectory, load_document, save_document
from dws.host.overview.health import is_leader
from dws.host.overview.observe import observe_agents
from dws.host.overview.snapshot import Snapshot
from dws.host.report import HostReport
from dws.host.roster import Host, Roster
from dws.host.roster_store import RosterStore
from dws.host.shared_settings import HOSTNAME
from dws.protocol.addresses import LOCALHOST
from dws.protocol.messages import ClusterStatus
from dws.protocol.names import RECEIVER_PAGES
from dws.sdk.client import Client
from dws.tenancy.records.alerts import Receiver

_log = logging.getLogger("dws.alerts")

#: This leaves time for the only balancer's host to reboot.
_NO_LEADER_S: Final = 120.0
_FAILOVER_S: Final = 60.0


class _Saved(Struct, frozen=True):
    """What a host needs to report by itself, even after a restart. The URLs stay sealed.

    Attributes:
        state: The deliveries of the alerts that this host sends by itself.
        leaders_state: A copy of the cluster's alert state, in case no web server can return that page.
    """

    receivers: tuple[Receiver, ...] = ()
    state: AlertState = AlertState()
    leaders_state: AlertState = AlertState()


class HostWatcher:
    """A task of the agent, which outlives the host's other processes. Call `step` from one thread."""

    def __init__(self, directory: HostDirectory, own_report: Callable[[], HostReport] | None = None) -> None:
        self._own_report = own_report
        self._directory = directory
        try:
            self._saved = load_document(directory.alerts_file, _Saved) or _Saved()
        except (Refused, OSError) as error:
            _log.warning("the receivers of alerts are unknown until a balancer answers: %s", error)
            self._saved = _Saved()
        self._receivers, self._leaders_state = self._saved.receivers, self._saved.leaders_state
        self._own = Channel(self._saved.state, ClusterKeys.load(directory.keys), _NO_LEADER_S)
        self._watcher: Watcher | None = None
        self._watching = FailureLog("watch the cluster", _FAILOVER_S)
        self._reading = FailureLog("read the state of the alerts", _FAILOVER_S)
        self._saving = FailureLog("save the receivers of alerts")

    def step(self, store: RosterStore, roster: Roster, host: Host) -> float:
        """Do what is due, and return the pause before the next call."""
        now, pause_s, findings = time.monotonic(), POLL_S, []
        if (name := roster.settings.get(HOSTNAME) or LOCALHOST) == LOCALHOST:
            name = roster.hosts[0].name
        try:
            status = self._read_receivers(store.client)
        except DwsError:
            findings = (
                [no_leader_finding(host, observe_agents(roster, store.keys))] if self._receivers else []
            )
        else:
            if status and self._receivers and is_leader(host, Snapshot(roster, {}, status)):
                with self._watching.attempt():
                    pause_s = self._lead(store.client, name, host.name)
            else:
                self._stand_down()
        if self._receivers and self._own_report:
            own = list(process_findings(host.name, self._own_report()))
            findings += self._unreported(own, store.client, has_leader=not findings)
        self._own.tracker.observe(findings, set(), now, time.time())
        # Heartbeats and tests are left to the leader's watcher.
        people = [replace(it, test_id="") for it in self._receivers if not it.is_heartbeat]
        self._own.deliver(people, name, host.name)
        self._save()
        return pause_s

    def _unreported(self, findings: list[Finding], client: Client, has_leader: bool) -> list[Finding]:
        """Return the findings that the leader has not reported, and those that this host reported first."""
        reported = {alert.key for alert in self._leaders_state.alerts}
        if findings and has_leader and self._watcher is None:
            with self._reading.attempt():
                reported = {alert.key for alert in client.internal.run(read_state).alerts}
        reported -= {alert.key for alert in self._own.tracker.situation.alerts}
        return [it for it in findings if (it.code, it.where) not in reported]

    def _read_receivers(self, client: Client) -> ClusterStatus | None:
        """Update the receivers. Return the cluster's status, or None if no receiver is stored."""
        records = [page.record for page in client.stat(RECEIVER_PAGES) if page and page.record.extra]
        status = client.status() if records else None
        self._receivers = tuple(receivers_of(records, status.cluster)) if status else ()
        return status

    def _lead(self, client: Client, cluster_name: str, host_name: str) -> float:
        if self._watcher is None:
            directory = self._directory
            self._watcher = Watcher(client, directory.balancers_url, directory.keys, self._leaders_state)
        pause_s = self._watcher.step(self._receivers, cluster_name, host_name)
        self._leaders_state = self._watcher.state
        return pause_s

    def _stand_down(self) -> None:
        if self._watcher is not None:
            self._watcher.close()
        self._watcher, self._leaders_state = None, AlertState()

    def _save(self) -> None:
        if (current := _Saved(self._receivers, self._own.notifier.state, self._leaders_state)) != self._saved:
            with self._saving.attempt():
                save_document(self._directory.alerts_file, current, keep_spare=True)
                self._saved = current
