"""Gateways that fail while they answer from memory: none may show a page that has been replaced.

What lives here: a cluster with gateways, and the fault. Each gateway has a visitor of its own, which stays
with it through the fault. What must not: judging what they saw (readback.py).
"""

from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Final

import msgspec

from dws.protocol.limits import LEASE_MAX_S
from dws.supervisor.node_group import GATEWAY
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.fault import Fault
from loadgen.drill.report import Goal
from loadgen.drill.stage import WITHIN_S, Stage
from loadgen.drill.visitors import SentAway, Visitor
from loadgen.drill.workload import VISIT, Shape, Workload

#: A lease, and the put itself.
_DELAYED_WRITE_S: Final = 1.25
_LATER_WRITE_S: Final = 0.5
#: Long enough for writes to wait a second time, if they would.
_AWAY_S: Final = 2.5 * LEASE_MAX_S
#: Enough for a gateway to take a lease, and to remember every page.
_VISITS: Final = 100


class GatewaysCluster(DrillCluster):
    """Its gateways serve pages themselves, and reach the balancers through proxies."""

    gateways = (f"{GATEWAY}-1", f"{GATEWAY}-2", f"{GATEWAY}-3")

    def _start_all(self) -> None:
        super()._start_all()
        for number, name in enumerate(self.gateways, len(self.webservers) + 1):
            own = ["--name", name, "--port", "0", "--balancer", self._through_proxies(name, number)]
            self._add(name, [GATEWAY, *own, "--mode", "proxy"])
        self.start(*self.gateways)


class GatewayFails(Fault):
    title = "a caching gateway is paused, cut off from the balancer, or killed"
    cluster = GatewaysCluster
    _cluster: GatewaysCluster
    rounds = 3
    rest_s = 0.005

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self._visitors: dict[str, Visitor] = {}
        self._victim = ""

    def shape(self, shape: Shape) -> Shape:
        """Few pages change, so that most are read again before they do."""
        return msgspec.structs.replace(shape, families=2)

    def preload(self, workload: Workload, endpoint: str) -> None:
        for name in self._cluster.gateways:
            visitor = Visitor(workload, self._sound_urls, self._cluster.nodes[name].endpoint)
            self._visitors[name] = self.resources.enter_context(visitor)

    def play(self, stage: Stage) -> None:
        """Each gateway has a fault of its own, since one that has failed gets no lease for a while."""
        turn = (stage.round.number - 1) % len(self._cluster.gateways)
        name = self._cluster.gateways[turn]
        self._await_visits(stage, name)
        self._victim = name
        (self._stop, self._cut, self._kill)[turn](stage, name)
        self._await_visits(stage, name)
        self._victim = ""

    def _stop(self, stage: Stage, name: str) -> None:
        stage.strike(f"{name} is paused (SIGSTOP)")
        self._cluster.pause(name)
        _await_writes(stage)
        # Of the family whose pages are never removed.
        page = stage.rng.choice(stage.workload.families[1])
        stage.workload.see(VISIT, page, partial(self._ask_and_resume, name, page), "drill", SentAway)

    def _ask_and_resume(self, name: str, page: str) -> bytes:
        """The request is there when the gateway wakes up, beside the news of what it has missed."""
        address = self._visitors[name].stays_at.removeprefix("http://")
        try:
            with closing(HTTPConnection(address, timeout=WITHIN_S)) as link:
                link.request("GET", page)
                self._cluster.resume(name)
                answer = link.getresponse()
                data = answer.read()
        except (OSError, HTTPException) as error:
            raise SentAway(f"{name}: {error!r}") from None
        if answer.status != 200:
            raise SentAway(f"{name}: {answer.status}")
        return data

    def _cut(self, stage: Stage, name: str) -> None:
        stage.strike(f"{name} is cut off from the balancer")
        self._cluster.links.cut(name)
        _await_writes(stage)
        self._cluster.links.heal(name)

    def _kill(self, stage: Stage, name: str) -> None:
        stage.strike(f"{name} is killed")
        self._cluster.kill(name)
        _await_writes(stage)
        self._cluster.start(name)
        self._visitors[name].stays_at = self._cluster.nodes[name].endpoint

    def _sound_urls(self) -> dict[str, float]:
        return {visitor.stays_at: 0.0 for name, visitor in self._visitors.items() if name != self._victim}

    def _await_visits(self, stage: Stage, name: str) -> None:
        visitor = self._visitors[name]
        wanted = visitor.pages + _VISITS
        stage.watch.until(lambda _: visitor.pages >= wanted, f"pages from {name}", WITHIN_S)


def _await_writes(stage: Stage) -> None:
    """They wait for the gateway's lease to end, once."""
    load = stage.workload
    struck_s = load.now()
    stage.await_time(_AWAY_S)
    stage.await_requests("without that gateway")
    stage.round.goals += [
        Goal("slowest write", _slowest_write_s(load, struck_s), _DELAYED_WRITE_S),
        Goal(
            "slowest write after lease expiry", _slowest_write_s(load, struck_s + LEASE_MAX_S), _LATER_WRITE_S
        ),
    ]


def _slowest_write_s(load: Workload, since_s: float) -> float:
    writes = [each for each in load.history if each.writes and each.invoked_s >= since_s]
    return max((each.returned_s - each.invoked_s for each in writes if each.returned_s), default=0.0)
