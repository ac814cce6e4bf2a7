"""Changes to the membership of an etcd cluster.

Every method raises DwsError with etcd's reason. After Unreachable, a change may still have taken effect, so
callers read the members again before they decide on the next change.
"""

from collections.abc import Sequence
from typing import Final

from dws.errors import Refused, Unreachable
from dws.host.etcd.member import Member
from dws.stores.etcd.address import parse_etcd_address
from dws.stores.etcd.connection import Body, Done, Unavailable
from dws.stores.etcd.survey import ProbedMember, Surveyor

_CHANGE_TIMEOUT_S: Final = 10.0


class EtcdAdmin:
    """An administrator of the etcd at `peers`, which has the form of a balancer's --peers. For one thread."""

    def __init__(self, peers: str) -> None:
        self.peers = peers
        self._cluster = parse_etcd_address(peers)
        self._surveyor = Surveyor(self._cluster)

    def members(self) -> tuple[Member, ...]:
        """Return the members with all completed changes. Raise Unreachable if etcd has no quorum."""
        return tuple(
            Member(
                each.id, each.name, each.peer_url, each.is_learner, each.is_healthy, each.is_leader,
                each.status.version if each.status else "",
            )
            for each in self._probe()
        )  # fmt: skip

    def add_learner(self, peer_url: str) -> None:
        """Add a member without a vote. etcd refuses a second learner, and any while a voter is down."""
        body = {"peerURLs": [peer_url], "isLearner": True}
        self._change(_leader(self._probe()), "cluster/member/add", body)

    def promote(self, member_id: int) -> None:
        """Give a learner its vote. etcd refuses until the learner has caught up."""
        members = self._probe()
        # etcd checks only the length of the learner's log. A dead second voter would stop the cluster.
        if not any(each.id == member_id and each.is_healthy for each in members):
            raise Refused(f"cannot promote the etcd member {member_id:x} while it is not running")
        self._change(_leader(members), "cluster/member/promote", {"ID": str(member_id)})

    def remove(self, member_id: int) -> None:
        """Remove a member, unless that would cost the quorum. A leader first hands its leadership over."""
        members = self._probe()
        leader = _leader(members)
        voters = [each for each in members if each.id != member_id and not each.is_learner]
        healthy = [each for each in voters if each.is_healthy]
        if 2 * len(healthy) <= len(voters):
            raise Refused(
                f"cannot remove the etcd member {member_id:x}: only {len(healthy)} of the {len(voters)} other"
                " voters are healthy, which is no majority"
            )
        if leader.id == member_id:
            self._change(leader, "maintenance/transfer-leadership", {"targetID": str(healthy[0].id)})
            leader = healthy[0]
        self._change(leader, "cluster/member/remove", {"ID": str(member_id)})

    def close(self) -> None:
        self._surveyor.close()

    def _probe(self) -> tuple[ProbedMember, ...]:
        return self._surveyor.survey(self._cluster.addresses).members

    def _change(self, leader: ProbedMember, path: str, body: Body) -> None:
        assert leader.address is not None
        try:
            self._surveyor.call(leader.address, path, body, Done, _CHANGE_TIMEOUT_S)
        except Unavailable as error:
            raise Unreachable(f"etcd: {leader.address}: {error}") from None


def _leader(members: Sequence[ProbedMember]) -> ProbedMember:
    for member in members:
        if member.is_leader:
            return member
    raise Unreachable("etcd is electing a leader, or its leader is unreachable from this host")
