"""The faults of `--layout hosts`. Besides the usual clients, visitors read pages through the gateways."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Final, NamedTuple

from dws.host.roster import VOTERS
from dws.protocol.messages import DEAD, JOINING
from dws.supervisor.node_group import GATEWAY
from loadgen.drill.agent_process import ROLES
from loadgen.drill.agents_cluster import AgentsCluster
from loadgen.drill.fault import Fault
from loadgen.drill.stage import WITHIN_S, Stage
from loadgen.drill.visitors import Visitor
from loadgen.drill.watch import state_of
from loadgen.drill.workload import VISIT, Workload
from patterns.zeromq import interrupts

_VISITORS: Final = 2
#: The time for a gateway to finish its requests after the visitors were sent to other gateways.
_DRAIN_S: Final = 0.5


class _Strike(NamedTuple):
    """The fault of one round. With a `role`, it hits only that node of the host."""

    hits_leader: bool
    hangs: bool = False
    role: str = ""


class _HostFault(Fault):
    cluster = AgentsCluster
    _cluster: AgentsCluster
    balancers_least = balancers_most = VOTERS
    #: The rounds cycle through these.
    strikes: ClassVar[tuple[_Strike, ...]]

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        # The visitors' threads read this, so it is replaced and never changed.
        self._open_since: dict[str, float] = {}

    def preload(self, workload: Workload, endpoint: str) -> None:
        self._open_since = dict.fromkeys(self._cluster.urls.values(), time.monotonic())
        for _ in range(_VISITORS):
            self.resources.enter_context(Visitor(workload, lambda: self._open_since))

    def play(self, stage: Stage) -> None:
        strike = self.strikes[(stage.round.number - 1) % len(self.strikes)]
        if not strike.role:
            # Surplus copies from an earlier round would leave nothing to repair.
            stage.await_settled()
        leader = stage.leader()
        name = stage.rng.choice([it for it in self._cluster.agents if (it == leader) == strike.hits_leader])
        if not strike.role:
            with self._without_visitors(name):
                self._lose_host(stage, name, strike)
        elif strike.role == GATEWAY:
            with self._without_visitors(name):
                self._kill_node(stage, name, strike.role)
        else:
            self._kill_node(stage, name, strike.role)

    @contextmanager
    def _without_visitors(self, name: str) -> Iterator[None]:
        url = self._cluster.urls[name]
        self._open_since = {other: since for other, since in self._open_since.items() if other != url}
        interrupts.sleep(_DRAIN_S)
        yield
        self._open_since = self._open_since | {url: time.monotonic()}

    def _lose_host(self, stage: Stage, name: str, strike: _Strike) -> None:
        cluster = self._cluster
        victim = f"the {'leader' if strike.hits_leader else 'follower'} {name}"
        stage.strike(f"{victim} is {'paused (SIGSTOP)' if strike.hangs else 'killed'}")
        (cluster.pause if strike.hangs else cluster.kill)(name)
        stage.struck()
        if strike.hits_leader:
            stage.await_other_leader(name)
        stage.await_service(VISIT)
        # A new leader lists a web server that it has never heard from as joining.
        stage.watch.until(
            lambda status: state_of(status, name) in (JOINING, DEAD), f"{name} to be marked as down", WITHIN_S
        )
        stage.await_repaired(goal=False)
        stage.await_requests("without that host")
        began_s = stage.workload.now()
        (cluster.resume if strike.hangs else cluster.start)(name)
        self._await_recovery(stage, began_s)

    def _kill_node(self, stage: Stage, name: str, role: str) -> None:
        stage.strike(f"the {role} of {name} is killed")
        self._cluster.kill_node(name, role)
        stage.struck()
        began_s = stage.workload.now()
        stage.await_service(VISIT)
        self._await_recovery(stage, began_s)

    def _await_recovery(self, stage: Stage, began_s: float) -> None:
        self._cluster.await_high_availability()
        stage.await_alive(began_s)


class FollowerKilled(_HostFault):
    title = "kill -9 of a follower's host, which stays down until its pages have two copies again"
    strikes = (_Strike(hits_leader=False),)


class LeaderKilled(_HostFault):
    title = "kill -9 of the leader's host, which stays down until its pages have two copies again"
    strikes = (_Strike(hits_leader=True),)


class HostHung(_HostFault):
    title = "SIGSTOP of all processes of the leader's host; in even rounds, of a follower's host"
    strikes = (_Strike(hits_leader=True, hangs=True), _Strike(hits_leader=False, hangs=True))


class NodeCrash(_HostFault):
    title = "kill -9 of each node of the leader's host in turn; the host must restart it"
    strikes = tuple(_Strike(hits_leader=True, role=role) for role in ROLES)
    rounds = len(strikes)


class EveryFault(_HostFault):
    title = "each fault of a host in turn, on the same cluster"
    strikes = (*FollowerKilled.strikes, *LeaderKilled.strikes, HostHung.strikes[0], *NodeCrash.strikes)
    rounds = len(strikes)


HOST_FAULTS: Final[dict[str, type[Fault]]] = {
    "kill": FollowerKilled,
    "leader-host": LeaderKilled,
    "hang": HostHung,
    "crash": NodeCrash,
    "all": EveryFault,
}
