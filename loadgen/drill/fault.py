"""What every fault is, for the drill that plays it (drill.py).

What lives here: the interface. What must not: any fault.
"""

from contextlib import ExitStack
from typing import ClassVar

from dws.supervisor.options import BALANCERS_MOST
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.stage import Stage
from loadgen.drill.workload import Shape, Workload


class Fault:
    """One kind of fault. seconds: how long it lasts, where that is to be said. lines: (bytes a second,
    seconds there and back) of those that are to be played alone, where there are lines. slower: as in
    Transfer.problems."""

    title: ClassVar = ""
    cluster: ClassVar[type[DrillCluster]] = DrillCluster
    #: The role of the nodes that can be cut off.
    proxies: ClassVar = ""
    #: Whether a round waits until the one before it has left no copy too many, which would leave it no work.
    settled: ClassVar = False
    #: Without load nothing is stored before the first round, and no history is judged after the last one.
    has_load: ClassVar = True
    #: How many there are unless that is said.
    rounds: ClassVar = 1
    #: The least time that each client waits between two requests.
    rest_s: ClassVar = 0.0
    config: ClassVar[dict[str, object]] = {}
    #: With how many balancers it can be; the first is the default.
    balancers_least: ClassVar = 1
    balancers_most: ClassVar = BALANCERS_MOST

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.lines: tuple[tuple[float, float], ...] = ()
        self.slower = 1.0
        self.resources = ExitStack()
        """Closed after the drill, whatever became of it."""

    def shape(self, shape: Shape) -> Shape:
        """The load that this fault wants."""
        return shape

    def prepare(self, cluster: DrillCluster) -> None:
        """Before the cluster starts."""
        self._cluster = cluster

    def preload(self, workload: Workload, endpoint: str) -> None:
        """Before the load."""

    def play(self, stage: Stage) -> None:
        """One round, which ends with the cluster whole again."""
        raise NotImplementedError
