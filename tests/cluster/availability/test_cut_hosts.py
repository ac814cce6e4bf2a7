"""Three hosts of which two at a time cannot reach each other: whoever reaches one balancer is served."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import combinations
from pathlib import Path
from shutil import which
from typing import Any

import pytest

import dws
from dws.protocol.config import Config
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.lan import address
from tests.support.launcher.commands import run_dws
from tests.support.waiting import until

HOSTS = 1, 2, 3
PAGES = 6
WITHIN_S = 90.0

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="hosts of their own take root"),
    pytest.mark.skipif(
        not (which("etcd") and which("nft")), reason="there is no etcd or nft (Debian: etcd-server, nftables)"
    ),
]


class Hosts:
    """A cluster whose hosts are `lan`'s. What is asked is asked from one of them."""

    def __init__(self, cluster: HostsCluster) -> None:
        self.lan = cluster.lan
        self.balancers = cluster.endpoint

    @contextmanager
    def cut(self, one: int, other: int) -> Iterator[None]:
        """What one sends to the other is lost, as in a firewall that says nothing."""
        for here, there in ((one, other), (other, one)):
            rules = {"input": f"ip saddr {address(there)} drop", "output": f"ip daddr {address(there)} drop"}
            chains = (f"chain {way} {{ type filter hook {way} priority 0; {rules[way]}; }}" for way in rules)
            self._nft(here, "\n".join(["table ip cut {", *chains, "}"]))
        try:
            yield
        finally:
            for here in (one, other):
                self._nft(here, "delete table ip cut")

    def _nft(self, host: int, rules: str) -> None:
        with self.lan.on(host):
            subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)

    @contextmanager
    def client(self, host: int) -> Iterator[dws.Client]:
        with self.lan.on(host), dws.connect(self.balancers, timeout_s=WITHIN_S) as client:
            yield client

    def ask(self, host: int, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Of the gateway there."""
        with self.lan.on(host), closing(HTTPConnection(address(host), 8080, timeout=WITHIN_S)) as connection:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def served(self, host: int, method: str, path: str, body: bytes | None = None) -> bytes:
        """Its answer, as a patient visitor gets it: again, while there is a 503."""
        began = time.monotonic()
        got: list[tuple[int, bytes]] = []

        def is_served() -> bool:
            got.append(self.ask(host, method, path, body))
            return got[-1][0] != 503

        until(is_served, f"{method} {path} on host {host}", WITHIN_S)
        assert got[-1][0] in (200, 201), got[-1]
        print(f"host {host}: {method} {path} took {time.monotonic() - began:.2f} s")
        return got[-1][1]

    def report(self, host: int, command: str) -> dict:
        with self.lan.on(host):
            return json.loads(run_dws(command, "--json", "-b", self.balancers, check=False).stdout)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with HostsCluster(tmp_path, len(HOSTS), Config(), balancers=len(HOSTS)) as cluster:
        yield Hosts(cluster)


def test_every_host_serves_requests_during_a_partial_network_partition(
    hosts: Hosts, is_release_run: bool
) -> None:
    # The `pair` drill covers a partition between two followers.
    with hosts.client(1) as client:
        until(lambda: is_whole(client.status()), "all servers are there")
        leader = host_of(client.status().balancers[0].endpoint)
    for pair in combinations(HOSTS, 2) if is_release_run else [(leader, leader % len(HOSTS) + 1)]:
        names = {f"/{pair[0]}{pair[1]}/{page}": f"{pair} {page}".encode() for page in range(PAGES)}
        with hosts.client(1) as client:
            until(lambda: is_whole(client.status()), "all servers are there")
            client.put(names)
        with hosts.cut(*pair):
            for host in HOSTS:
                check_pages(hosts, host, names)
                check_reports(hosts, host, pair)


def host_of(endpoint: str) -> int:
    return next(host for host in HOSTS if address(host) in endpoint)


def is_whole(status: Any) -> bool:
    return [server.state for server in status.servers] == ["alive"] * len(HOSTS)


def check_pages(hosts: Hosts, host: int, names: dict[str, bytes]) -> None:
    """Every page is served there, and new ones are stored, by HTTP and by dws's own protocol."""
    for name, body in names.items():
        assert hosts.served(host, "GET", name) == body
    new = f"/new/{host}{next(iter(names))}"
    hosts.served(host, "PUT", new, b"by http")
    assert hosts.served(host, "GET", new) == b"by http"
    with hosts.client(host) as client:
        assert client.get_many(list(names)) == names
        client.put({new: b"by dws"})
        assert client.get(new) == b"by dws"


def check_reports(hosts: Hosts, host: int, pair: tuple[int, int]) -> None:
    """They say whether the balancer that leads is reached from there; another one may lead since."""

    def is_told() -> bool:
        told = hosts.report(host, "status")
        leads = host_of(told["balancers"][0]["endpoint"])
        problems = hosts.report(host, "doctor")["problems"]
        is_cut_off = "leader-not-reached" in [each["code"] for each in problems]
        return ({host, leads} == set(pair)) == is_cut_off == bool(told["relay"])

    until(is_told, f"host {host} tells whom it does not reach, of {pair}", WITHIN_S)
    assert hosts.ask(host, "GET", "/health")[0] == 200
