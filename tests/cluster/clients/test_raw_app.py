"""An app's process that knows the documents alone, in a real cluster: requests, and a drain."""

from collections.abc import Iterator

import pytest

from dws.doctor.rules.app_summary import AppSummary, summarize_apps
from tests.cluster.actions import Shell
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.raw_app import PART_BYTES, RawApp
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SupervisedCluster]:
    with launch(tmp_path_factory.mktemp("raw-app") / "data", layout=SupervisedCluster) as running:
        yield running


def apps(cluster: SupervisedCluster) -> dict[str, AppSummary]:
    return {app.name: app for app in summarize_apps(cluster.status().apps)}


def test_raw_app_receives_requests_and_sends_responses_in_parts(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "raw", "/raw/") as app:
        until(lambda: app.welcome == ["app-welcome", False, "", [], False], "the balancer welcomes it")
        until(lambda: ask(f"{cluster.gateway}/raw/a").status == 200, "the gateway knows it")
        assert ask(f"{cluster.gateway}/raw/a/b").body == b"GET /a/b\n"
        long = bytes(range(256)) * (10 * PART_BYTES // 256)
        assert ask(f"{cluster.gateway}/raw/a", "POST", long).body == b"POST /a\n" + long
        until(lambda: apps(cluster)["raw"].served >= 3, "its figures")


def test_raw_app_can_be_drained_and_resumed_by_name(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "to-drain", "/drained/") as app:
        until(lambda: "to-drain" in apps(cluster), "the balancer knows it")
        assert "to-drain is safe to stop" in cluster.command("node", "drain", "to-drain").stdout
        assert app.welcome[1] is True and apps(cluster)["to-drain"].is_emptied
        cluster.command("node", "resume", "to-drain")
        until(lambda: apps(cluster)["to-drain"].states == {"alive": 1}, "it gets requests again")


def test_an_app_with_a_web_servers_name_does_not_get_its_drain(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "web-1", "/shadow/"):
        until(lambda: "web-1" in apps(cluster), "the balancer knows it")
        # The web server cannot be drained, because the cluster needs two copies.
        assert "web-1" in Shell(cluster)("--json node drain web-1 --no-wait", 1).stderr
        assert not apps(cluster)["web-1"].draining


def test_app_with_a_reserved_prefix_is_refused(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "wrong", "/_dws/") as app:
        until(lambda: app.welcome, "an answer")
        assert app.welcome[:2] == ["error", "bad-request"] and "is reserved" in app.welcome[2]
        assert "wrong" not in apps(cluster)
