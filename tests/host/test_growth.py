"""A cluster of real hosts grows and replaces a host, while HTTP clients read and write."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

import pytest
from msgspec.structs import replace

from dws.cli import exits
from dws.host.agent.founding import found
from dws.host.roster import VOTERS
from tests.launcher.hosts import HTTP_PORT, Host
from tests.launcher.launch import HostCluster
from tests.waiting import until

pytestmark = pytest.mark.slow


class Load:
    """One thread writes pages through a host's gateway, and another reads them. A request gets one retry."""

    def __init__(self, host: Host) -> None:
        self.written: list[str] = []
        self.longest_s = 0.0
        self._address = host.address
        self._token = host.command("token", "--write", "/load/", "--for", "1h").stdout.strip()
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._write()
        self._pool = ThreadPoolExecutor()
        self._threads = [self._pool.submit(self._repeat, each) for each in (self._write, self._read)]

    def close(self) -> None:
        self._stopping.set()
        self._pool.shutdown()
        for thread in self._threads:
            thread.result()

    def _repeat(self, operation) -> None:
        while not self._stopping.wait(0.05):
            operation()

    def _write(self) -> None:
        name = f"/load/{next(self._numbers)}"
        self._request("PUT", name, name.encode())
        self.written.append(name)

    def _read(self) -> None:
        name = self.written[-1]
        assert self._request("GET", name, None) == name.encode()

    def _request(self, method: str, name: str, body: bytes | None) -> bytes:
        began, failures = time.monotonic(), []
        for _ in range(2):
            try:
                with closing(HTTPConnection(self._address, HTTP_PORT, timeout=120)) as connection:
                    connection.request(method, name, body, {"Authorization": f"Bearer {self._token}"})
                    response = connection.getresponse()
                    content = response.read()
            except (OSError, HTTPException) as error:
                failures.append(error)
                continue
            if response.status < 300:
                self.longest_s = max(self.longest_s, time.monotonic() - began)
                return content
            failures.append((response.status, content))
        raise AssertionError(f"{method} {name} failed twice: {failures}")


def wait_until_highly_available(host: Host) -> None:
    host.wait_for_roster(lambda roster: len(roster.balancers) == VOTERS, "three balancers")
    until(lambda: "any one host" in host.command("host", "ls", check=False).stdout, "high availability")


def test_cluster_grows_under_load_and_replaces_a_host_without_restarts(hosts: HostCluster) -> None:
    # The first invitation moves this host, as it does with one that listens on 127.0.0.1.
    first = hosts.new()
    roster = found(first.directory)
    first.directory.save_roster(roster.with_host(replace(first.entry, address=f"{hosts.network}.1")))
    gateway = first.start(bind=False).nodes()["gateway"]
    with closing(Load(first)) as load:
        second = hosts.new().start("--join", first.invite("--address", first.address))
        third = hosts.join(first)
        wait_until_highly_available(first)
    print(f"{len(load.written)} pages were written; the longest wait was {load.longest_s:.1f} s")
    assert first.nodes()["gateway"] == gateway

    before, name = (second.nodes(), third.nodes()), first.entry.name
    assert set(before[0]) == {"balancer", "webserver", "gateway", "etcd"}
    first.kill()
    second.command("host", "remove", name)
    fourth = hosts.join(second)
    wait_until_highly_available(fourth)
    assert (second.nodes(), third.nodes()) == before
    with fourth.client() as client:
        assert [client.get(each).decode() for each in load.written] == load.written

    first.start(bind=False, wait=False)
    assert first.process.wait(120) == exits.REMOVED
    assert "this host was removed" in first.log
    assert any(first.directory.webserver.iterdir())
    assert [host.stop() for host in (second, third, fourth)] == [0, 0, 0]
    assert not [host.log for host in hosts.hosts if "Traceback" in host.log]
