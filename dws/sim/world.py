"""A complete simulation: a cluster together with its workload and faults, all determined by one seed."""

from dws.sim.cluster import ENDED_S, Cluster
from dws.sim.environment.observer import SimObserver
from dws.sim.environment.options import Options
from dws.sim.faults import Faults
from dws.sim.processes.client_node import ClientNode
from dws.sim.processes.nodes import Node
from dws.sim.version_workload import VersionWorkload
from dws.sim.workload import Workload
from dws.stores.interface import Decision


class World(Cluster):
    def __init__(self, seed: int, options: Options, observer: SimObserver | None = None) -> None:
        super().__init__(seed, options, observer)
        self.workload = VersionWorkload(self) if options.history else Workload(self)
        self.faults = Faults(self, self.workload)
        self.observer.attach(self)

    def decided(self, decisions: list[Decision]) -> None:
        """Record durable catalog changes, and remember the bytes of each new page version for later checks.
        """
        for decision in decisions:
            super().decided([decision])
            for part, call in self.workload.parts(decision):
                for record in part.puts:
                    if record.name in call.pages:
                        self.contents[record.name, record.version] = call.pages[record.name]

    def opened(self) -> None:
        """Record that the balancer loaded its catalog and serves all commits, unless it loaded an old backup.
        """
        if not self.faults.is_catalog_old:
            super().opened()

    def kill(self, node: Node, away_s: float) -> None:
        """Kill a node and restart it after `away_s`. A client's running calls are marked as crashed."""
        if node.up and isinstance(node, ClientNode):
            node.crash()
            self.workload.crashed(node)
        super().kill(node, away_s)

    def revive(self, node: Node) -> None:
        """Restart a simulated node, and resume its workload if it is a client. A client's restart is
        postponed while the balancer runs on an outdated catalog backup."""
        if node.up or not isinstance(node, ClientNode):
            super().revive(node)
        elif self.faults.is_catalog_old:
            self.clock.after(ENDED_S, self.revive, node)
        else:
            super().revive(node)
            self.workload.start_client(node)
