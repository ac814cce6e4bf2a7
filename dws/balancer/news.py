"""What one of several balancers tells its operator: which one it follows, and what is wrong with their log.

What lives here: when that is worth a line, and in which words. What must not: any decision about the cluster;
which one leads (succession.py).

Each change is told once, when it has lasted: members of etcd that change their own leader are silent for a
moment, and a balancer that starts reads of a leader that may be gone.
"""

from typing import Final

from dws.balancer.log import Leader
from dws.balancer.succession import LEASE_S, SILENT_S
from dws.effects import Log
from dws.stores.shared_log import Delete, Put, Transaction

#: In place of what each member of etcd said or did not say, which is another text each time.
NO_MAJORITY: Final = "no majority of etcd answers, and without one no balancer leads"


class News:
    def __init__(self) -> None:
        self._trouble = ""
        """Why etcd took nothing the last time; empty: it did."""
        self._since = 0.0
        self._told_trouble = ""
        self._leader = b""
        """The life of a balancer that was said to lead last."""
        self._named_at = 0.0
        self._is_leader_told = False

    def trouble(self, now: float) -> str:
        """What has been wrong with the log for a while; empty: nothing."""
        return self._trouble if now - self._since >= LEASE_S else ""

    def answered(self, transaction: Transaction, now: float) -> list[Log]:
        """Only what writes shows that etcd is well: one member alone answers what may lag, and a full etcd
        all that reads."""
        if not any(isinstance(step, Put | Delete) for step in transaction.then):
            return []
        told, self._trouble, self._told_trouble = self._told_trouble, "", ""
        return [Log("info", f"etcd is well again, after {now - self._since:,.0f} s")] if told else []

    def failed(self, trouble: str, detail: str, now: float) -> list[Log]:
        """trouble: the same text as long as it is the same. detail: for those who look for the cause."""
        if not self._trouble:
            self._since = now
        self._trouble = trouble
        if now - self._since < LEASE_S or trouble == self._told_trouble:
            return []
        self._told_trouble = trouble
        return [Log("warning", f"{trouble}{f' ({detail})' if detail else ''}; trying on")]

    def follows(self, leader: Leader | None, is_heard: bool, now: float) -> list[Log]:
        """leader: another balancer that leads, as far as is known. is_heard: whether it has been lately."""
        if leader is None:
            return []
        if leader.id != self._leader:
            self._leader, self._named_at, self._is_leader_told = leader.id, now, False
        if self._is_leader_told or not is_heard or now - self._named_at <= SILENT_S:
            return []
        self._is_leader_told = True
        return [Log("info", f"stands by: {leader.name} at {leader.endpoint} leads, epoch {leader.epoch}")]
