"""Log messages for the operator of an HA balancer: the current leader, and problems with etcd.

Each change is logged once, and only after it has lasted for a while. etcd is briefly unresponsive during its
own elections, and a starting balancer may read about a leader that is already gone.
"""

from typing import Final

from dws.balancer.ha.election import LEASE_S, SILENT_S
from dws.balancer.ha.log import Leader
from dws.protocol.effects import Log
from dws.stores.shared_log import Delete, Put, Transaction

#: Replaces the errors of the individual etcd members, whose text differs on every attempt.
NO_MAJORITY: Final = "etcd has no reachable quorum, so no balancer can be the leader"


class OperatorNotices:
    def __init__(self) -> None:
        self._error = ""
        """The error of the last etcd request, or "" after a successful write."""
        self._since = 0.0
        self._logged_error = ""
        self._leader = b""
        """The id of the last known leader balancer. The id changes when that balancer restarts."""
        self._named_at = 0.0
        self._is_leader_logged = False

    def trouble(self, now: float) -> str:
        """Return the current etcd error if it has lasted as long as a leader lease, otherwise ""."""
        return self._error if now - self._since >= LEASE_S else ""

    def answered(self, transaction: Transaction, now: float) -> list[Log]:
        """Clear the etcd error after a successful write. Reads prove nothing: they work without quorum, and
        when etcd is full."""
        if not any(isinstance(step, Put | Delete) for step in transaction.then):
            return []
        logged, self._error, self._logged_error = self._logged_error, "", ""
        return [Log("info", f"etcd has recovered after {now - self._since:,.0f} s")] if logged else []

    def failed(self, trouble: str, detail: str, now: float) -> list[Log]:
        """Log an etcd error once it persists. Log it again only if its summary, `trouble`, changes."""
        if not self._error:
            self._since = now
        self._error = trouble
        if now - self._since < LEASE_S or trouble == self._logged_error:
            return []
        self._logged_error = trouble
        return [Log("warning", f"{trouble}{f' ({detail})' if detail else ''}; retrying")]

    def follows(self, leader: Leader | None, is_heard: bool, now: float) -> list[Log]:
        """Log who the new leader is, once known for SILENT_S and seen to renew its lease (`is_heard`)."""
        if leader is None:
            return []
        if leader.id != self._leader:
            self._leader, self._named_at, self._is_leader_logged = leader.id, now, False
        if self._is_leader_logged or not is_heard or now - self._named_at <= SILENT_S:
            return []
        self._is_leader_logged = True
        return [Log("info", f"standby: leader is {leader.name} at {leader.endpoint}, epoch {leader.epoch}")]
