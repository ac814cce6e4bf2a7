"""Open pages follow what visitors get, and say when they have lost contact."""

from contextlib import contextmanager

import pytest

from dws.web.base.verdicts import FAILURES_MIN
from tests.doctor.alerts.receivers import Webhook
from tests.web.console.api_client import fetch
from tests.web.console.browser import also_over_https, until

pytestmark = [pytest.mark.slow, also_over_https]


@contextmanager
def offline(console):
    console.devtools("Network.enable")
    console.devtools("Network.setBlockedURLs", urls=["*/api/*"])
    try:
        yield
    finally:
        console.devtools("Network.setBlockedURLs", urls=[])


@pytest.fixture
def upstream(cluster, client):
    with Webhook() as server:
        client.add_proxy("live.test", [server.address], on=[cluster.hosts[0].entry.name])
        yield server
        client.remove_proxy("live.test")


def visit(cluster):
    return fetch(f"{cluster.gateway}/", headers={"Host": "live.test"}).status


def fail(cluster, upstream):
    upstream.status = 500
    assert {visit(cluster) for _ in range(FAILURES_MIN)} == {500}


def test_failing_proxy_is_down_on_its_open_page_and_in_the_status_and_the_metrics(
    console, cluster, client, upstream
):
    fail(cluster, upstream)
    console.sign_in(cluster.admin_key)
    console.go("proxies", name="live.test")
    console.sees("No upstream is healthy", "the last 5 requests failed: it responded with status 500")
    console.photograph("proxy-failing")
    status = cluster.command("status").stdout
    assert "problem   live.test: " in status and "sites     rival.test\n" in status
    metrics = fetch(
        f"{cluster.gateway}/_dws/metrics", headers={"Authorization": f"Bearer {cluster.admin_key.token}"}
    )
    assert b'kind="proxy",name="live.test"} 1' in metrics.body


@pytest.mark.release
def test_open_cluster_page_shows_a_new_problem_and_its_end(console, cluster, upstream):
    console.sign_in(cluster.admin_key)
    console.go("cluster")
    until(lambda: "no healthy upstream" not in console.text, "no earlier problem is left")
    fail(cluster, upstream)
    console.sees("live.test: the proxy has no healthy upstream", "gateways report failures")
    console.photograph("cluster-failing")
    upstream.status = 200
    console.sees("no recent failures")
    until(lambda: "no healthy upstream" not in console.text, "the page shows the recovery")


@pytest.mark.release
@pytest.mark.parametrize(
    ("page", "parameters"),
    [("proxies", {}), ("proxies", {"name": "live.test"}), ("cluster", {}), ("sites", {"site": "/rival/"})],
)
def test_page_says_at_the_top_that_it_has_lost_contact(console, cluster, upstream, page, parameters):
    console.sign_in(cluster.admin_key)
    console.go(page, **parameters)
    with offline(console):
        console.sees("Lost contact. The grey parts of this page are from")
        console.script("scrollTo(0, document.body.scrollHeight)")
        assert (
            0 <= console.script("return document.querySelector('#contact').getBoundingClientRect().top") < 200
        )
        assert console.all(".outdated")
        console.script("scrollTo(0, 0)")
        console.photograph(f"lost-{page}-{len(parameters)}")
    until(lambda: "Lost contact" not in console.text and not console.all(".outdated"), "the page is current")
