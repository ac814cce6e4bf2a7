"""Whole hosts that are switched off, each of which has a part of everything.

What lives here: the fault, with clients that read by the gateways of the others. What must not: how a host is
switched off (hosts_cluster.py).
"""

from typing import Final

from loadgen.connecting import connect
from loadgen.drill.fault import Fault
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.stage import Stage
from loadgen.drill.visitors import BROWSER_BODY, BROWSER_PAGE, Browser, Visitor
from loadgen.drill.workload import VISIT, Workload

_VISITORS: Final = 2


class HostOff(Fault):
    title = "one of three hosts, each with etcd, balancer, web server and gateway, is switched off"
    cluster = HostsCluster
    _cluster: HostsCluster
    balancers_least = 3
    #: Slow enough for a history of some hours.
    rest_s = 0.1

    def preload(self, workload: Workload, endpoint: str) -> None:
        """Clients that read by HTTP come with the load."""
        cluster = self._cluster

        def urls() -> dict[str, float]:
            return cluster.urls

        for _ in range(_VISITORS):
            self.resources.enter_context(Visitor(workload, urls))
        if Browser.is_there():
            with connect(endpoint) as client:
                client.put({BROWSER_PAGE: BROWSER_BODY})
            browser = Browser(workload, urls, cluster.directory / "browser")
            self.resources.callback(browser.close)
            workload.jobs.append(browser.reload)

    def play(self, stage: Stage) -> None:
        """Each in turn; every second time round it stays off until its pages have their copies elsewhere."""
        cluster = self._cluster
        turn, before = divmod(stage.round.number - 1, len(cluster.hosts))
        number = 1 + before
        leads = stage.leader() in cluster.hosts[number]
        stage.strike(f"host {number} is switched off" + (" (it runs the leader)" if leads else ""))
        cluster.switch_off(number)
        stage.struck()
        stage.await_service(VISIT)
        stage.await_requests("without that host")
        if turn % 2:
            stage.await_repaired(goal=False)
        began = stage.workload.now()
        cluster.switch_on(number)
        stage.await_alive(began)
        cluster.open(number)
        stage.await_repaired(goal=False)
