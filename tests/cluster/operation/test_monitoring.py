"""Monitoring of a real, highly available cluster: the Grafana dashboard's queries, and dead front ends."""

import json
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cluster.actions import Shell, kill_leader, kill_node
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask

DASHBOARD = json.loads((Path(__file__).parents[3] / "deploy/grafana/dws-cluster.json").read_text("utf-8"))
TARGETS = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
SELECTOR = re.compile(r"(\w+)\{([^}]*)\}")
MATCHER = re.compile(r'(\w+)[=!]~?=?"([^"]*)"')
#: The label sets of each metric's series.
Scraped = dict[str, list[dict[str, str]]]


@pytest.fixture
def running(tmp_path: Path) -> Iterator[SupervisedCluster]:
    flags = "--balancers=2", "--s3-port=0", "--console-port=0", "--http-mode=proxy", "--restart=never"
    with launch(tmp_path / "data", *flags, layout=SupervisedCluster) as cluster:
        yield cluster


def get(running: SupervisedCluster, node: str, path: str, **headers: str) -> str:
    reply = ask(running.node(node)["endpoint"] + path, **headers)
    assert reply.status == 200, reply.body
    return reply.body.decode()


def scrape(running: SupervisedCluster) -> Scraped:
    """Return what Prometheus would store after it has scraped both gateways."""
    scraped: Scraped = {}
    for node in ("gateway", "s3"):
        for family in text_string_to_metric_families(get(running, node, "/_dws/metrics")):
            for sample in family.samples:
                scraped.setdefault(sample.name, []).append(sample.labels | {"job": "$job", "instance": node})
            if family.name == "dws_server_full_in_seconds":
                # A disk must fill for a long time before this metric has a series.
                scraped.setdefault(family.name, scraped["dws_server_free_bytes"])
    return scraped


def missing(target: dict[str, str], scraped: Scraped) -> Iterator[str]:
    """Yield the metrics, labels and label values that a query or its legend uses, but no process exports."""
    query = target["expr"]
    groups = [set(group.split(", ")) for group in re.findall(r"by \((.*?)\)", query)]
    legend = set(re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", "")))
    assert all(legend <= group for group in groups), query
    assert "dws_" not in SELECTOR.sub("", query), f"a metric is not limited to the job: {query}"
    for name, matchers in SELECTOR.findall(query):
        pairs = {pair for labels in scraped.get(name, ()) for pair in labels.items()}
        yield from (f"{name} by {label}" for label in legend.union(*groups) - dict(pairs).keys())
        for label, values in MATCHER.findall(matchers):
            yield from (f"{name} {label}={it}" for it in values.split("|") if (label, it) not in pairs)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool (Debian: prometheus)")
def test_grafana_queries_are_valid_promql(tmp_path: Path) -> None:
    queries = [target["expr"].replace("$__rate_interval", "1m") for target in TARGETS]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], check=True)


@pytest.mark.slow
def test_grafana_queries_use_only_metrics_and_labels_that_are_exported(running: SupervisedCluster) -> None:
    with running.client() as client:
        client.create_bucket("shop", public=True)
        client.put({"/shop/index.html": b"hello"})
        client.add_domain("shop.test", to="/shop/")
    get(running, "gateway", "/", Host="shop.test")
    get(running, "s3", "/shop/index.html")
    delayed = {"dws_site_requests_total", "dws_etcd_quota_bytes", "dws_front_end_state"}
    until(lambda: delayed <= scrape(running).keys(), "the periodic reports have arrived")
    scraped = scrape(running)
    assert [each for target in TARGETS for each in missing(target, scraped)] == []
    for wrong in ('dws_page{job="$job"}', 'dws_server_state{state="up"}', "max by (host) (dws_pages{})"):
        assert list(missing({"expr": wrong}, scraped))


@pytest.mark.slow
def test_killed_front_end_is_reported_after_a_failover_until_it_is_forgotten(
    running: SupervisedCluster,
) -> None:
    dws = Shell(running)
    with running.client() as client:

        def states() -> dict[str, str]:
            return {each.name: each.state for each in client.status().front_ends}

        until(lambda: list(states().values()) == ["alive"] * 3, "all front ends are listed")
        kill_node(running, "s3")
        kill_node(running, "console", signal.SIGTERM)
        kill_leader(running)
        expected = {"gateway": "alive", "s3": "dead", "console": "stopped"}
        until(lambda: states() == expected, "the new leader knows all three")
        problems = dws.json("doctor", 1)["problems"]
        assert [each["where"] for each in problems if each["code"] == "front-end-dead"] == ["s3"]
        assert re.search(r"^s3 +dead ", dws("status").stdout, re.M)
        dws("node forget gateway", 1)
        dws("node forget s3")
        assert states().keys() == {"gateway", "console"}
