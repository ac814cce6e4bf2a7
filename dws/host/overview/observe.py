"""Taking a snapshot of a cluster of hosts, with or without a leading balancer."""

from typing import Final

from dws.auth.keys import ClusterKeys
from dws.errors import DwsError
from dws.host.link.client import fetch_reports, newest_roster
from dws.host.overview.snapshot import Snapshot
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore
from dws.routing.proxies import all_relayed

_AGENT_TIMEOUT_S: Final = 3.0


def observe_agents(roster: Roster, keys: ClusterKeys) -> Snapshot:
    """Ask only the agents, because no balancer answers."""
    reports = fetch_reports(roster.hosts, keys, _AGENT_TIMEOUT_S)
    return Snapshot(roster, reports, None, keys_fingerprint=keys.fingerprint())


def observe(store: RosterStore, saved: Roster | None = None) -> Snapshot:
    """Ask the balancer and the agents. If the roster cannot be read, start from `saved`, or else raise."""
    status, problem, proxies = None, "", []
    try:
        status = store.client.status()
        roster = store.read()
        if len(roster.hosts) > 1:
            proxies = all_relayed(store.client.internal.config())
    except DwsError as error:
        if saved is None:
            raise
        roster, problem = saved, str(error)
    reports = fetch_reports(roster.hosts, store.keys, _AGENT_TIMEOUT_S)
    if problem and any(report.generation > roster.generation for report in reports.values()):
        roster = newest_roster(roster, store.keys, _AGENT_TIMEOUT_S)
        reports = fetch_reports(roster.hosts, store.keys, _AGENT_TIMEOUT_S)
    return Snapshot(roster, reports, status, problem, store.keys.fingerprint(), proxies)
