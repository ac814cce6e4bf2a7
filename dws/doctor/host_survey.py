"""What `dws doctor` can find out about the hosts, if `dws host run` runs the cluster."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from dws.auth.keys import ClientKey, ClusterKeys
from dws.doctor.rules.findings import Finding, notice
from dws.doctor.rules.hosts import host_findings
from dws.errors import DwsError
from dws.host.directory import HostDirectory
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.host.roster_store import RosterStore
from dws.protocol.messages import ClusterStatus
from dws.protocol.names import ROSTER_PAGE
from dws.sdk.client import Client

_TIMEOUT_S: Final = 2.0
_ASK_ON_A_HOST: Final = "run `dws host ls` as root on one of the hosts"


class Connection(Protocol):
    """The way in which the checks reach a cluster. The command line's `Session` is one implementation."""

    @property
    def balancer(self) -> str: ...
    @property
    def key(self) -> ClientKey | None: ...
    @property
    def keys(self) -> Path | None: ...
    @property
    def host_of_keys(self) -> HostDirectory | None: ...
    def client(self, *, timeout_s: float = ..., on_silence: None = ...) -> Client: ...


class HostSurvey(NamedTuple):
    on_hosts: bool = False
    findings: Sequence[Finding] = ()
    snapshot: Snapshot | None = None


def survey_hosts(session: Connection, status: ClusterStatus) -> HostSurvey:
    """Ask the agents of all hosts. If that is not possible, return only a notice."""
    if session.key is None:
        return HostSurvey()  # a cluster of hosts always has keys
    on_hosts = _has_managed_etcd(status)
    try:
        with session.client(timeout_s=_TIMEOUT_S, on_silence=None) as client:
            on_hosts = runs_on_hosts(client, status)
            if not on_hosts:
                return HostSurvey()
            if session.keys is None:
                return _unchecked("that needs the cluster's key file", on_hosts)
            snapshot = observe_hosts(client, session.keys, session.host_of_keys)
    except (DwsError, OSError) as error:
        return _unchecked(str(error), on_hosts)
    return HostSurvey(on_hosts, host_findings(snapshot), snapshot)


def runs_on_hosts(client: Client, status: ClusterStatus) -> bool:
    """Return True if `dws host run` runs the cluster."""
    return _has_managed_etcd(status) or (not status.log and any(client.stat([ROSTER_PAGE])))


def _has_managed_etcd(status: ClusterStatus) -> bool:
    return any(member.is_managed for member in status.etcd)


def observe_hosts(client: Client, keys: Path, directory: HostDirectory | None) -> Snapshot:
    return observe(RosterStore(client, ClusterKeys.load(keys)), directory.roster() if directory else None)


def _unchecked(why: str, on_hosts: bool) -> HostSurvey:
    step = _ASK_ON_A_HOST if on_hosts else "run `dws doctor` again"
    text = f"the hosts were not checked: {why}"
    return HostSurvey(on_hosts, [notice("hosts-unchecked", "cluster", text, step)])
