"""What the coordinator observes, and the steps that it can take. Every step is safe to repeat."""

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import Struct

from dws.host.etcd.member import Member, peer_url
from dws.host.report import HostReport
from dws.host.roster import Host, Roster
from dws.protocol.messages import AWAY, ClusterStatus, ServerStatus

#: How long an observation waits for the hosts' reports.
REPORT_TIMEOUT_S: Final = 2.0


class Observation(Struct, frozen=True):
    """The state of the cluster, observed while the roster did not change.

    Attributes:
        reports: The reports of the agents that answered, by host id.
        members: The members of the etcd that dws manages. Empty if there is none, or it did not answer.
    """

    roster: Roster
    status: ClusterStatus
    reports: Mapping[str, HostReport]
    members: tuple[Member, ...] = ()

    def servers_of(self, host: Host) -> list[ServerStatus]:
        return [server for server in self.status.servers if server.name in host.servers]

    def running(self, host: Host, role: str) -> list[str]:
        """Return the names of the nodes of one role that the host's agent reports as running."""
        nodes = report.nodes if (report := self.reports.get(host.id)) else ()
        return [node.name for node in nodes if node.role == role and not node.problem]

    def member_of(self, host: Host) -> Member | None:
        """Return the member of the host's seat. A member has no name until it has started."""
        keys = (host.seat.id, peer_url(host)) if host.seat else ()
        return next((member for member in self.members if (member.name or member.peer_url) in keys), None)

    @property
    def live_balancers(self) -> set[str]:
        """The endpoints of the balancers that are using etcd. Empty while one balancer runs alone."""
        return {each.endpoint for each in self.status.balancers if each.state != AWAY}

    @property
    def former_balancers(self) -> dict[str, str]:
        """The endpoints from which balancers have moved away, with the names of their hosts."""
        moved = {host.name for host in self.roster.hosts if host.moves}
        current = {host.balancer.endpoint for host in self.roster.hosts}
        unlisted = (each for each in self.status.balancers if each.endpoint not in current)
        return {each.endpoint: each.name for each in unlisted if each.name in moved}


class _Step(Struct, frozen=True):
    text: str
    """Describes the step for the log."""


class Wait(_Step, frozen=True):
    """Nothing can be done about a change until what `text` names has happened."""


class Save(_Step, frozen=True):
    """Store this roster, unless the observed one has changed."""

    roster: Roster


class AddLearner(_Step, frozen=True):
    peer_url: str


class PromoteLearner(_Step, frozen=True):
    member: Member


class RemoveMember(_Step, frozen=True):
    member: Member


class DrainServer(_Step, frozen=True):
    server: ServerStatus
    fewer_copies: bool


class ForgetNode(_Step, frozen=True):
    name: str
    number: int = 0
    force: bool = False


class ForgetGateway(_Step, frozen=True):
    name: str


Action = Save | AddLearner | PromoteLearner | RemoveMember | DrainServer | ForgetNode | ForgetGateway
Steps = Iterator[Action | Wait]
