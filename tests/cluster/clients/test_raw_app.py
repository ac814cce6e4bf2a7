"""An app's process that knows the documents alone, in a real cluster: requests, and a drain."""

import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator

import pytest

from dws.diagnostics.app_summary import AppSummary, summarize_apps
from tests.launcher.launch import SupervisedCluster, launch
from tests.raw_app import PART_BYTES, RawApp
from tests.waiting import until

pytestmark = pytest.mark.slow

WITHIN_S = 30.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SupervisedCluster]:
    with launch(tmp_path_factory.mktemp("raw-app") / "data", layout=SupervisedCluster) as running:
        yield running


def ask(cluster: SupervisedCluster, path: str, body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(cluster.gateway + path, body, WITHIN_S) as answer:
        got: bytes = answer.read()
        return got


def apps(cluster: SupervisedCluster) -> dict[str, AppSummary]:
    return {app.name: app for app in summarize_apps(cluster.status().apps)}


def dws(cluster: SupervisedCluster, *arguments: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "dws", "-b", cluster.endpoint, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False)


def test_raw_app_receives_requests_and_sends_responses_in_parts(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "raw", "/raw/") as app:
        until(lambda: app.welcome == ["app-welcome", False, "", [], False], "the balancer welcomes it")
        until(lambda: is_there(cluster, "/raw/a"), "the gateway knows it")
        assert ask(cluster, "/raw/a/b") == b"GET /a/b\n"
        long = bytes(range(256)) * (10 * PART_BYTES // 256)
        assert ask(cluster, "/raw/a", long) == b"POST /a\n" + long
        until(lambda: apps(cluster)["raw"].served >= 3, "its figures")


def is_there(cluster: SupervisedCluster, path: str) -> bool:
    try:
        return bool(ask(cluster, path))
    except urllib.error.HTTPError:
        return False


def test_raw_app_can_be_drained_and_resumed_by_name(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "to-drain", "/drained/") as app:
        until(lambda: "to-drain" in apps(cluster), "the balancer knows it")
        drained = dws(cluster, "node", "drain", "to-drain")
        assert drained.returncode == 0 and "to-drain is safe to stop" in drained.stdout, drained.stderr
        assert app.welcome[1] is True and apps(cluster)["to-drain"].is_emptied
        assert dws(cluster, "node", "resume", "to-drain").returncode == 0
        until(lambda: apps(cluster)["to-drain"].states == {"alive": 1}, "it gets requests again")


def test_an_app_with_a_web_servers_name_does_not_get_its_drain(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "web-1", "/shadow/"):
        until(lambda: "web-1" in apps(cluster), "the balancer knows it")
        refused = dws(cluster, "--json", "node", "drain", "web-1", "--no-wait")
        assert refused.returncode == 1 and "web-1" in refused.stderr, (
            "two copies are wanted, and there are two"
        )
        assert not apps(cluster)["web-1"].draining


def test_app_with_a_reserved_prefix_is_refused(cluster: SupervisedCluster) -> None:
    with RawApp(cluster.endpoint, "wrong", "/_dws/") as app:
        until(lambda: app.welcome, "an answer")
        assert app.welcome[:2] == ["error", "bad-request"] and "is reserved" in app.welcome[2]
        assert "wrong" not in apps(cluster)
