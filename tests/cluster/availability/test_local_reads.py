"""Gateways that read their own hosts' catalogs stay linearizable, while processes pause and die."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from itertools import count
from random import Random
from threading import Event
from time import monotonic

import pytest

from dws.errors import DwsError
from dws.sim.consistency import history
from dws.sim.consistency.operations import OK, UNKNOWN, HistoryOp
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = [pytest.mark.slow, pytest.mark.release]

NAMES = [f"page-{number}" for number in range(20)]


class Clients:
    def __init__(self, cluster):
        self.cluster, self.operations, self.stop, self.written = cluster, [], Event(), 0
        self.numbers = count(1)

    def write(self, rng):
        while not self.stop.wait(0.02):
            name, version, began = rng.choice(NAMES), next(self.numbers), monotonic()
            try:
                self.cluster.admin.put({f"/www/{name}": b"%d" % version})
                ended, outcome, self.written = monotonic(), OK, self.written + 1
            except DwsError:
                ended, outcome = None, UNKNOWN
            self.operations.append(HistoryOp("put", "writer", began, ended, outcome, writes={name: version}))

    def read(self, host, rng):
        while not self.stop.wait(0.005):
            name, began = rng.choice(NAMES), monotonic()
            with suppress(OSError, HTTPException):
                answer = ask(f"{host.url}/{name}", Host="www.test")
                if answer.status in (200, 404) and "dws-last-known" not in answer.headers:
                    reads = {name: int(answer.body) if answer.status == 200 else 0}
                    self.operations.append(HistoryOp("get", host.url, began, monotonic(), OK, reads))

    def wait_for_writes(self):
        wanted = self.written + 15
        until(lambda: self.written >= wanted, "more writes")

    def needs_no_lookups(self, host):
        before = self.cluster.status().counters["lookups"]
        for _ in range(30):
            assert ask(f"{host.url}/new-{next(self.numbers)}", Host="www.test").status == 404
        return self.cluster.status().counters["lookups"] - before < 15


@pytest.mark.timeout(600)
@pytest.mark.parametrize("hosts", [2, 3])
def test_history_of_reads_at_every_host_is_linearizable(tmp_path, seed, hosts):
    with launch(tmp_path, hosts=hosts) as cluster, ThreadPoolExecutor(hosts + 1) as pool:
        if hosts == 3:
            cluster.hosts[0].wait_until_highly_available()
        cluster.admin.put({"/www/index.html": b"home"})
        cluster.admin.add_domain("www.test", to="/www/", allow_public=True)
        clients = Clients(cluster)
        for host in cluster.hosts:
            until(lambda host=host: clients.needs_no_lookups(host), "the host's catalog to answer")
        running = [pool.submit(clients.read, it, Random(f"{seed} {it.url}")) for it in cluster.hosts]
        running.append(pool.submit(clients.write, Random(seed)))
        try:
            for host in reversed(cluster.hosts):
                nodes = host.nodes()
                # With three hosts, one of these balancers is the leader, and the others fall behind.
                for node in [nodes["gateway"], *([nodes["balancer"]] if hosts == 3 else [])]:
                    paused = [node, *node.children()]
                    for process in paused:
                        process.suspend()
                    try:
                        clients.wait_for_writes()
                    finally:
                        for process in paused:
                            process.resume()
                    clients.wait_for_writes()
            cluster.hosts[0].nodes()["balancer"].kill()
            clients.wait_for_writes()
        finally:
            clients.stop.set()
        for future in running:
            future.result()
        assert history.check(clients.operations) == history.HistoryResult([], [])
        assert {it.client for it in clients.operations if it.reads} == {it.url for it in cluster.hosts}
