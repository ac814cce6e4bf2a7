"""Faults that take the leading one of several balancers away, or part of its network.

What lives here: one class a fault. What must not: their table, and faults of all other kinds (faults.py).

Another balancer is to lead then, and the old one must answer nothing that is out of date: clients that come
new to it ask for pages that others write.
"""

from typing import Final

from dws.supervisor.node_group import BALANCER
from loadgen.drill.cluster import to_etcd
from loadgen.drill.fault import Fault
from loadgen.drill.stage import Stage
from loadgen.drill.watch import NotObserved
from patterns.zeromq import interrupts

#: How long a leader that keeps etcd is cut off from all others, which wait for it.
_SETTLED_S: Final = 0.5


class _OfSeveral(Fault):
    balancers_least = 3


class LeaderGone(_OfSeveral):
    title = "kill -9 of the leading balancer; in even rounds, SIGSTOP until another one takes over"

    def play(self, stage: Stage) -> None:
        name = stage.leader()
        cluster = stage.cluster
        if stage.round.number % 2:
            stage.strike(f"the leader {name} is killed")
            cluster.kill(name)
        else:
            stage.strike(f"the leader {name} is paused (SIGSTOP)")
            cluster.pause(name)
        stage.struck()
        stage.await_other_leader(name)
        stage.await_service()
        began = stage.workload.now()
        if stage.round.number % 2:
            cluster.start(name)
        else:
            cluster.resume(name)
        stage.await_requests("with the old leader back")
        stage.await_alive(began)
        stage.await_repaired(goal=False)


class LeadersHostGone(_OfSeveral):
    title = "host failure: the leading balancer, an etcd member and a web server are killed at once"

    def play(self, stage: Stage) -> None:
        """The member is in turn the one that the balancer asks, and the one that leads etcd."""
        name = stage.leader()
        cluster = stage.cluster
        if stage.round.number % 2:
            member = cluster.members[cluster.balancers.index(name)].name
        else:
            member = cluster.leader_of_etcd()
        names = name, member, stage.victim()
        stage.strike(f"{', '.join(names)} are killed")
        cluster.kill(*names)
        stage.struck()
        stage.await_other_leader(name)
        stage.await_service()
        stage.await_requests("without that host")
        stage.bring_back(*names)
        stage.await_repaired(goal=False)


class LeaderSplit(_OfSeveral):
    title = "the leading balancer is cut off from etcd; in even rounds, from everything except etcd"
    proxies = BALANCER

    def play(self, stage: Stage) -> None:
        name = stage.leader()
        if stage.round.number % 2:
            stage.strike(f"the leader {name} is cut off from etcd")
            self._from_etcd(stage, name)
        else:
            stage.strike(f"the leader {name} is cut off from clients, web servers and other balancers")
            self._from_others(stage, name)
        stage.await_repaired(goal=False)

    def _from_etcd(self, stage: Stage, name: str) -> None:
        links, way = stage.cluster.links, to_etcd(name)
        links.cut(way)
        stage.struck()
        stage.await_other_leader(name)
        # The old one has answered on for a moment, as it may.
        stage.workload.count_served_anew()
        stage.await_service()
        before = links.passed_bytes(way)
        stage.await_requests("during the partition")
        if links.passed_bytes(way) != before:
            raise NotObserved(f"the partition failed: {name} still exchanged network traffic with etcd")
        began = stage.workload.now()
        links.heal(way)
        stage.await_alive(began)

    def _from_others(self, stage: Stage, name: str) -> None:
        """etcd hears it still: it makes way by itself, since it hears no web server and others do."""
        links = stage.cluster.links
        links.cut(name)
        stage.struck()
        # What the proxies had taken in goes on for a moment.
        interrupts.sleep(_SETTLED_S)
        before = links.passed_bytes(name)
        stage.await_other_leader(name)
        stage.await_service()
        if links.passed_bytes(name) != before:
            raise NotObserved(f"the partition failed: {name} still sent or received network traffic")
        began = stage.workload.now()
        links.heal(name)
        stage.await_alive(began)
