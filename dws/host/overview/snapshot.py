"""The state of a cluster of hosts at one moment, sorted by host."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from dws.host.report import HostReport, NodeReport
from dws.host.roster import Host, Roster
from dws.protocol.messages import (
    BalancerStatus,
    ClusterStatus,
    EtcdMemberStatus,
    FrontEndStatus,
    ServerStatus,
)
from dws.tenancy.records.proxies import Proxy


class Snapshot(Struct, frozen=True):
    """What the agents and the leading balancer say.

    Attributes:
        reports: The reports of the agents that answered, by host id.
        status: None if no leading balancer answered. `error` then says why.
        keys_fingerprint: The fingerprint of the observer's key file.
        proxies: The proxies and the login services. They are not read in a cluster of one host.
    """

    roster: Roster
    reports: Mapping[str, HostReport]
    status: ClusterStatus | None
    error: str = ""
    keys_fingerprint: str = ""
    proxies: Sequence[Proxy] = ()

    @property
    def silent(self) -> list[Host]:
        return [host for host in self.roster.hosts if host.id not in self.reports]

    @property
    def waiting_for(self) -> str:
        return "; ".join(report.waiting_for for report in self.reports.values() if report.waiting_for)

    def nodes_of(self, host: Host) -> tuple[NodeReport, ...]:
        report = self.reports.get(host.id)
        return report.nodes if report else ()

    def server(self, name: str) -> ServerStatus | None:
        """Return the newest web server of this name."""
        named = [each for each in self.status.servers if each.name == name] if self.status else []
        return max(named, key=lambda each: each.number, default=None)

    def balancer_of(self, host: Host) -> BalancerStatus | None:
        balancers = self.status.balancers if self.status else []
        return next((each for each in balancers if each.endpoint == host.balancer.endpoint), None)

    def member_of(self, host: Host) -> EtcdMemberStatus | None:
        members = self.status.etcd if self.status else []
        return next((each for each in members if host.seat and each.name == host.seat.id), None)

    def should_run_gateway(self, host: Host) -> bool:
        if host.id not in self.reports:
            return self.gateway_of(host) is not None
        return any(node.role == "gateway" for node in self.nodes_of(host))

    def gateway_of(self, host: Host) -> FrontEndStatus | None:
        named = [each for each in self.gateways if each.name == host.name]
        return min(named, key=lambda each: each.is_down, default=None)

    @property
    def gateways(self) -> list[FrontEndStatus]:
        return [each for each in self.status.front_ends if each.role == "gateway"] if self.status else []
