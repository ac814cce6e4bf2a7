"""Monitoring of a real, highly available cluster: the Grafana dashboard's queries, and dead front ends."""

import json
import re
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from prometheus_client.parser import text_string_to_metric_families

from dws.cli.program import program
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from tests.waiting import until

DASHBOARD = json.loads((Path(__file__).parents[3] / "deploy/grafana/dws-cluster.json").read_text("utf-8"))
TARGETS = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
SELECTOR = re.compile(r"(\w+)\{([^}]*)\}")
MATCHER = re.compile(r'(\w+)[=!]~?=?"([^"]*)"')
#: The label sets of each metric's series.
Scraped = dict[str, list[dict[str, str]]]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Supervisor]:
    options = ClusterOptions(
        data=tmp_path_factory.mktemp("monitored"), webservers=2, balancers=2, port=0, http_port=0, s3_port=0,
        console_port=0, http_mode="proxy", restart=False,
    )  # fmt: skip
    with Supervisor(options) as supervisor:
        yield supervisor


def get(running: Supervisor, node: str, path: str, **headers: str) -> str:
    request = urllib.request.Request(running.node(node).endpoint + path, headers=headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read().decode()


def scrape(running: Supervisor) -> Scraped:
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


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool (Debian: prometheus)")
def test_grafana_queries_are_valid_promql(tmp_path: Path) -> None:
    queries = [target["expr"].replace("$__rate_interval", "1m") for target in TARGETS]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], check=True)


@pytest.mark.slow
def test_grafana_queries_use_only_metrics_and_labels_that_are_exported(running: Supervisor) -> None:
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
def test_killed_front_end_is_reported_after_a_failover_until_it_is_forgotten(running: Supervisor) -> None:
    def dws(*arguments: str) -> Result:
        return CliRunner().invoke(program, ["-b", running.endpoint, *arguments], env={"DWS_CONFIG": ""})

    with running.client(timeout_s=60) as client:

        def states() -> dict[str, str]:
            return {each.name: each.state for each in client.status().front_ends}

        until(lambda: list(states().values()) == ["alive"] * 3, "all front ends are listed")
        running.kill("s3")
        running.kill("console", signal.SIGTERM)
        running.kill(client.status().balancers[0].name)
        expected = {"gateway": "alive", "s3": "dead", "console": "stopped"}
        until(lambda: states() == expected, "the new leader knows all three")
        problems = json.loads(dws("doctor", "--json").stdout)["problems"]
        assert [each["where"] for each in problems if each["code"] == "front-end-dead"] == ["s3"]
        assert re.search(r"^s3 +dead ", dws("status").stdout, re.M)
        assert dws("node", "forget", "gateway").exit_code == 1
        assert dws("node", "forget", "s3").exit_code == 0
        assert states().keys() == {"gateway", "console"}
