"""A simulated cluster with the work that it is given and the faults that it meets: all that a seed decides.

What lives here: what work and faults change in the lives of nodes. What must not: the parts themselves
(cluster.py, workload.py, faults.py), what must hold (oracle.py), the order of a run (fuzz.py).
"""

from dws.sim.client_node import ClientNode
from dws.sim.cluster import ENDED_S, Cluster
from dws.sim.faults import Faults
from dws.sim.nodes import Node
from dws.sim.observer import Observer
from dws.sim.options import Options
from dws.sim.workload import Workload
from dws.stores.interface import Decision


class World(Cluster):
    def __init__(self, seed: int, options: Options, observer: Observer | None = None) -> None:
        super().__init__(seed, options, observer)
        self.workload = Workload(self)
        self.faults = Faults(self, self.workload)
        self.observer.attach(self)

    def decided(self, decisions: list[Decision]) -> None:
        """The call that put a version knows its bytes."""
        for decision in decisions:
            super().decided([decision])
            for part, call in self.workload.parts(decision):
                for record in part.puts:
                    if record.name in call.pages:
                        self.contents[record.name, record.version] = call.pages[record.name]

    def opened(self) -> None:
        """An old copy of the catalog says nothing of what is durable."""
        if not self.faults.is_catalog_old:
            super().opened()

    def kill(self, node: Node, away_s: float) -> None:
        """A client's calls end with it."""
        if node.up and isinstance(node, ClientNode):
            node.crash()
            self.workload.crashed(node)
        super().kill(node, away_s)

    def revive(self, node: Node) -> None:
        """A client waits until the right catalog is back, and then works on."""
        if node.up or not isinstance(node, ClientNode):
            super().revive(node)
        elif self.faults.is_catalog_old:
            self.clock.after(ENDED_S, self.revive, node)
        else:
            super().revive(node)
            self.workload.employ(node)
