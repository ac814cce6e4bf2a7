"""Real gateways send visitors away from a slow web server, and back to it when it has recovered."""

import os
from collections import Counter
from contextlib import closing, contextmanager
from itertools import count

import psutil
import pytest

from dws.runtime.local_socket import remove_sockets
from dws.web.base.content.bodies import PAGE_MAX
from loadgen.http_connections import Links
from loadgen.slowdown import slowed_down
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.launcher.supervised import SITE
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.clusters import PATIENT, proxy_gateway

pytestmark = pytest.mark.slow

READS = 100


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    data = tmp_path_factory.mktemp("balancing") / "data"
    with launch(data, layout=SupervisedCluster, **PATIENT) as running:
        running.admin.put({"/small": b"x", "/large": bytes(PAGE_MAX + 1)})
        yield running


def share_of_redirects(cluster, name):
    """Return the share of some redirects that go to web-1."""
    url = cluster.http_endpoints()["web-1"] + name
    with closing(Links(WITHIN_S)) as links:
        responses = [links.ask("GET", cluster.gateway + name) for _ in range(READS)]
    return sum(response.headers["location"] == url for response in responses) / READS


@contextmanager
def hung_http_process(pid):
    [process] = psutil.Process(pid).children()
    process.suspend()
    try:
        yield
    finally:
        process.resume()


def slowed_http_process(pid):
    [process] = psutil.Process(pid).children()
    return slowed_down(process.pid)


@pytest.mark.parametrize(
    ("fault", "name"),
    [(slowed_down, "/small"), (slowed_http_process, "/large"), (hung_http_process, "/small")],
)
def test_redirects_leave_a_slow_server_and_come_back(cluster, fault, name):
    with fault(cluster.node("web-1")["pid"]):
        until(lambda: share_of_redirects(cluster, name) < 0.1, "redirects avoid the slow server")
    until(lambda: 0.4 < share_of_redirects(cluster, name) < 0.6, "redirects are even again")


def test_redirects_for_a_large_page_reuse_lookups(cluster):
    def lookups_for_some_redirects():
        before = cluster.status().lookups
        share_of_redirects(cluster, "/large")
        return cluster.status().lookups - before

    until(lambda: lookups_for_some_redirects() < READS / 2, "most redirects reuse a lookup")


def test_proxy_gateway_fetches_from_the_server_that_is_not_slow(cluster):
    numbers = count()
    # Without their Unix sockets, the servers count as remote, so the gateway cannot read their files itself.
    for server in ("web-1", "web-2"):
        remove_sockets(cluster.data(server))
    with proxy_gateway(cluster) as gateway, cluster.client() as client:

        def sent_bytes():
            return Counter({it: client.node_stats(it).counters["bytes sent"] for it in ("web-1", "web-2")})

        def share_of_fetches():
            """Read new pages whose lookups the gateway already has, as it does after a revalidation."""
            pages = {f"/{next(numbers)}.png": os.urandom(1000) for _ in range(30)}
            client.put(pages)
            with closing(Links(WITHIN_S)) as links:
                assert {links.ask("HEAD", gateway + name)[0] for name in pages} == {200}
                before = sent_bytes()
                assert {name: links.ask("GET", gateway + name)[2] for name in pages} == pages
            sent = sent_bytes() - before
            return sent["web-1"] / sent.total()

        # The balancer's own choices ignore the HTTP process, so only the gateway's estimates can avoid it.
        with slowed_http_process(cluster.node("web-1")["pid"]):
            until(lambda: share_of_fetches() < 0.1, "fetches avoid the slow server")


def test_initial_site_is_spread_over_all_web_servers(tmp_path):
    # A slow host can delay a server by enough to keep uploads away from it.
    options = {"layout": SupervisedCluster, "webservers": 4, "weight_rtt": 0, **PATIENT}
    with launch(tmp_path / "data", "--site", SITE, **options) as cluster:
        pages = [server.pages for server in cluster.status().servers]
    assert len(pages) == 4 and min(pages) >= max(pages) / 3
