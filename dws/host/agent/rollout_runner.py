"""Runs a host's `Rollout` in a thread of the agent: observes, saves the proven settings, and stores turns."""

import logging
import time
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from dws.errors import DwsError
from dws.host.agent.output import FailureLog
from dws.host.directory import HostDirectory, SavedSettings, load_saved_settings, save_document
from dws.host.link.client import fetch_reports
from dws.host.overview.health import is_leader
from dws.host.overview.snapshot import Snapshot
from dws.host.report import NodeReport
from dws.host.rollout.rules import Observation, Rollout
from dws.host.roster import Host, Roster, Turn
from dws.host.roster_store import RosterStore
from dws.host.shared_settings import RESTARTING_KEYS, changed_keys, name_of, with_own_settings
from dws.protocol.messages import AWAY, DEAD, JOINING, SUSPECT
from dws.runtime.files.checked_files import SourceFile
from dws.runtime.files.owners import as_owner
from dws.supervisor.node_group import BALANCER, WEBSERVER

_log = logging.getLogger("dws.host")

_POLL_S: Final = 0.5
_IDLE_POLL_S: Final = 1.0
_STOPPED_POLL_S: Final = 2.0
_REPORT_TIMEOUT_S: Final = 3.0
#: Shorter failures are normal while a balancer restarts.
_QUIET_S: Final = 10.0


def proven_settings(directory: HostDirectory) -> dict[str, str] | None:
    """Return the last shared settings with which the host's nodes ran, or None before its first start."""
    return load_saved_settings(directory.proven_file)


def request_changes(directory: HostDirectory, changes: Mapping[str, str]) -> None:
    """Make the host's agent try these changes now, and publish them as soon as a balancer answers."""
    requested = SavedSettings(directory.requested_changes() | dict(changes))
    with as_owner(directory.roster_file):
        save_document(directory.requested_file, requested)


class RolloutRunner:
    """Decides the settings in effect on this host. One thread calls `step`, and any thread the rest."""

    def __init__(self, directory: HostDirectory, host_id: str, newest_roster: Callable[[], Roster]) -> None:
        self._directory = directory
        self._host_id = host_id
        self._newest_roster = newest_roster
        self._saved = proven_settings(directory)
        self._running: tuple[dict[str, str], tuple[NodeReport, ...]] | None = None
        self._saving = FailureLog("save this host's settings")
        self._writing = FailureLog("continue the change of settings", _QUIET_S)
        self.choose_first_settings()

    def choose_first_settings(self) -> None:
        """Decide the settings with which the nodes start. Repeat this if a newer roster arrives before."""
        roster = self._newest_roster()
        proven = roster.settings if self._saved is None else self._saved
        roster = with_own_settings(roster, self._host_id, self._directory.requested_changes())
        self._rollout = Rollout(self._host_id, proven, roster, time.monotonic())
        self._settings = self._rollout.settings
        self.report = replace(self._rollout.report(Observation(roster)), problem="")
        self._save()

    @property
    def waiting_for(self) -> str:
        report, host = self.report, self._newest_roster().host(self._host_id)
        if host is None or report.problem or not report.pending:
            return ""
        return f"{host.name} to apply the new value of {', '.join(map(name_of, report.pending))}"

    def in_effect(self, roster: Roster) -> Roster:
        """Return the roster with the settings that this host's nodes should have now."""
        immediate = {key: text for key, text in roster.settings.items() if key not in RESTARTING_KEYS}
        own = {key: text for key, text in self._settings.items() if key in RESTARTING_KEYS}
        return replace(roster, settings=immediate | own)

    def note_nodes(self, settings: dict[str, str], nodes: tuple[NodeReport, ...]) -> None:
        """Record the state of the nodes, after the agent has matched them to these settings."""
        self._running = settings, nodes

    def step(self, store: RosterStore) -> float:
        """Make one decision, and return the pause before the next one."""
        if (running := self._running) is None or changed_keys(running[0], self._settings):
            return _POLL_S
        store.known = max(filter(None, (self._newest_roster(), store.known)), key=lambda it: it.generation)
        requested = self._directory.requested_changes()
        seen = self._observe(store, with_own_settings(store.known, self._host_id, requested), running[1])
        turn = self._rollout.step(seen, time.monotonic())
        self._save()
        self._announce(seen)
        with self._writing.attempt():
            if requested:
                self._publish(store, requested)
            elif turn != seen.roster.turn:
                store.change(lambda current: _with_turn(current, seen.roster, turn))
        if self.report.problem:
            return _STOPPED_POLL_S
        return _IDLE_POLL_S if self._rollout.is_idle(seen.roster) else _POLL_S

    def _observe(self, store: RosterStore, roster: Roster, nodes: tuple[NodeReport, ...]) -> Observation:
        if self._rollout.is_idle(roster) or (host := roster.host(self._host_id)) is None:
            return Observation(roster, nodes)
        holder = roster.host(roster.turn.host_id) if roster.turn else None
        if holder and holder != host:
            report = fetch_reports([holder], store.keys, _REPORT_TIMEOUT_S).get(holder.id)
            return Observation(roster, nodes, report.rollout if report else None)
        try:
            cluster = Snapshot(roster, {}, store.client.status())
        except DwsError as error:
            cluster = Snapshot(roster, {}, None, str(error))
        checked = (replace(it, problem=it.problem or _cluster_problem(it, host, cluster)) for it in nodes)
        return Observation(roster, tuple(checked))

    def _save(self) -> None:
        if (proven := self._rollout.proven) != self._saved:
            with self._saving.attempt():
                save_document(self._directory.proven_file, SavedSettings(proven), keep_spare=True)
                self._saved = proven

    def _announce(self, seen: Observation) -> None:
        settings, report = self._rollout.settings, self._rollout.report(seen)
        if report.problem and report.problem != self.report.problem:
            _log.error("a change of settings has stopped on this host: %s", report.problem)
        elif keys := changed_keys(self._settings, settings):
            _log.info("applying the new value of %s", ", ".join(map(name_of, keys)))
        self._settings, self.report = settings, report

    def _publish(self, store: RosterStore, requested: dict[str, str]) -> None:
        store.change(lambda roster: with_own_settings(roster, self._host_id, requested))
        if self._directory.requested_changes() == requested:
            SourceFile(self._directory.requested_file).remove()


def _with_turn(current: Roster, observed: Roster, turn: Turn | None) -> Roster:
    is_unchanged = (current.turn, current.settings) == (observed.turn, observed.settings)
    return replace(current, turn=turn) if is_unchanged else current


def _cluster_problem(node: NodeReport, host: Host, cluster: Snapshot) -> str:
    """Return why a running balancer or web server is not back in the cluster, or ""."""
    if node.role not in (BALANCER, WEBSERVER):
        return ""
    if cluster.status is None:
        return cluster.error
    if node.role == WEBSERVER:
        state = server.state if (server := cluster.server(node.name)) else JOINING
        return f"it is {state}" if state in (JOINING, SUSPECT, DEAD) else ""
    balancer = cluster.balancer_of(host)
    is_back = is_leader(host, cluster) or (balancer is not None and balancer.state != AWAY)
    return "" if is_back else "it does not follow the leader"
