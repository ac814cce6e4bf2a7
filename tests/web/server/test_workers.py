"""Several processes on one HTTP port: how many, their sums, their port, and their ends."""

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from dws.errors import Refused
from dws.protocol.limits import GIB
from dws.settings.parsers import parse_workers, workers_for
from dws.web.monitoring.counters import ROW_BYTES, GatewayStats
from dws.web.server.server import listeners_for
from tests.support.launcher.launch import Cluster, NodeCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask
from tests.web.sites.clusters import DEFAULT_TIMERS

VISITS = 40


@pytest.mark.parametrize(("cores", "gib", "workers"), [(1, 64, 1), (4, 3.8, 4), (4, 0.4, 1), (64, 256, 8)])
def test_automatic_worker_count_depends_on_cores_and_memory(cores: int, gib: float, workers: int) -> None:
    assert workers_for(cores, int(gib * GIB)) == workers


def test_worker_count_parsing_ignores_case_and_spaces() -> None:
    assert (parse_workers(" 3 "), parse_workers("Auto ")) == (3, parse_workers("auto"))


@pytest.mark.parametrize("text", ["", "0", "-1", "33", "1.5", "all", "²"])
def test_invalid_worker_count_raises_an_error_with_the_valid_range(text: str) -> None:
    with pytest.raises(ValueError, match="neither auto nor a number from 1 to 32"):
        parse_workers(text)


def test_statistics_are_summed_over_workers_and_survive_a_worker_restart() -> None:
    table = memoryview(bytearray(2 * ROW_BYTES))
    for worker in (0, 1, 1):
        redirects = GatewayStats(table, worker)
        redirects.observe(99.0)
        redirects.failed()
    first = GatewayStats(table, 0)
    assert (first.counts[-1], sum(first.counts), first.total_s, first.failures) == (3, 3, 297.0, 3)


@pytest.mark.parametrize("workers", [1, 2])
def test_port_shared_by_workers_cannot_be_bound_by_another_server(workers: int) -> None:
    one, other = listeners_for(2, "127.0.0.1", 0)
    with one, other, pytest.raises(Refused, match="is already in use"):
        listeners_for(workers, *other.getsockname())


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with launch(tmp_path, layout=NodeCluster, webservers=1, copies=1, **DEFAULT_TIMERS) as running:
        running.admin.put({"/index.html": b"the site"})
        yield running


def get(url: str) -> str:
    status, _, body = ask(url)
    assert status == 200
    return body.decode()


def visit(url: str) -> None:
    """On so many connections that each worker gets some."""
    assert len({get(f"{url}/index.html") for _ in range(VISITS)}) == 1


def wait_counted(url: str, visits: int) -> None:
    """A worker counts a visit after it has answered."""
    counted = f'dws_gateway_redirect_seconds_count{{gateway="many"}} {visits}.0'
    until(lambda: counted in get(f"{url}/_dws/metrics"), counted)


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_gateway_survives_a_killed_worker_and_workers_exit_with_the_gateway(cluster: Cluster) -> None:
    url = cluster.serve("gateway", "many", "--mode", "proxy", "--workers", 2)
    gateway = psutil.Process(cluster.nodes["many"].pid)
    visit(url)
    wait_counted(url, VISITS)
    killed, _ = gateway.children()
    killed.kill()
    until(lambda: has_ended(killed), "the worker's end")
    visit(url)
    wait_counted(url, 2 * VISITS)
    assert "CPU time of all gateway processes" in get(f"{url}/_dws/metrics")
    one, other = gateway.children()
    one.suspend()
    gateway.kill()
    until(lambda: has_ended(one) and has_ended(other), "the workers' end")


@pytest.mark.slow
def test_a_web_servers_workers_serve_and_stop_with_it(cluster: Cluster) -> None:
    cluster.serve("webserver", "many", "--http-port", 0, "--workers", 2)
    server = cluster.nodes["many"]
    url = until(lambda: cluster.http_endpoints().get("many"), "the balancer knows its URL")
    cluster.wait_logged("many", f" at {url}")
    visit(url)
    family = psutil.Process(server.pid).children(recursive=True)
    assert len(family) == 3
    server.terminate()
    server.reap()
    assert server.exit_code() == 0
    until(lambda: all(map(has_ended, family)), "the workers' end")
