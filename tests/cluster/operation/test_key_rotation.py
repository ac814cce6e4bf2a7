"""Running nodes and clients after `dws keys rotate`, and what `dws doctor` says about refused keys."""

import json
import os
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dws.auth.key_mismatch import refusal
from dws.auth.keys import ClusterKeys
from dws.errors import NotAllowed
from dws.protocol.limits import DIRECT_MAX_BYTES
from tests.cluster.operation.test_doctor import doctor
from tests.support.launcher.cluster import new_keys
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

APP = """
from dws.apps import client

def app(environ, start_response):
    body = client().get("/page")
    start_response("200 OK", [])
    return [body]
"""


@pytest.fixture
def running(tmp_path: Path) -> Iterator[NodeCluster]:
    with launch(tmp_path, layout=NodeCluster, keys=True) as cluster:
        with cluster.client() as client:
            client.put({"/page": b"page"})
        yield cluster


def get(running: NodeCluster, name: str, path: str) -> tuple[int, bytes]:
    until(running.nodes[name].announced, f"{name} listens")
    reply = ask(running.nodes[name].endpoint + path)
    return reply.status, reply.body


def rotate(running: NodeCluster) -> None:
    """Rotate the keys without an overlap, and wait until the balancer and web servers refuse the old ones."""
    old = running.key()
    ClusterKeys.load(running.keys).rotated(datetime.now(UTC), timedelta()).save(running.keys)
    for name in ("balancer", *running.webservers):
        endpoint = running.nodes[name].endpoint
        if str(running.keys) in running.nodes[name].arguments:
            until(lambda at=endpoint: refusal(at, old, WITHIN_S), f"{name} refuses the old key")


def restart(running: NodeCluster, name: str) -> None:
    """Restart a node on the same port, so that its peers reconnect with the sockets that they have."""
    node = running.nodes[name]
    endpoint = running.status().apps[0].endpoint if node.role == "app" else node.endpoint
    node.arguments[node.arguments.index("--port") + 1] = endpoint.rpartition(":")[2]
    running.stop(name)
    node.start()
    # An app does not announce its endpoint in its data directory.
    until(lambda: node.role == "app" or node.announced(), f"{name} listens")


def problems(running: NodeCluster) -> dict[tuple[str, str], str]:
    """Return the text and remedy of each problem that `dws doctor` finds, by code and place."""
    found = doctor(running)[1]["problems"]
    return {(each["code"], each["where"]): f"{each['text']}; {each['next']}" for each in found}


@pytest.mark.parametrize("restarted", ["balancer", "web-1 web-2 app"])
def test_nodes_reconnect_with_the_new_key(
    running: NodeCluster, restarted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "reader.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    running.add("gateway", "--mode", "proxy", role="gateway").start()
    running.add("s3", role="s3").start()
    running.add("app", "reader:app", "--at", "/app", role="app").start()

    def check_all_paths() -> None:
        running.wait_alive()
        # A page of this size is sent to one server, and the other server copies it from there.
        with running.client() as client:
            for _ in range(8):
                large = os.urandom(DIRECT_MAX_BYTES + 1)
                client.put({"/large": large}, timeout_s=WITHIN_S)
        until(lambda: get(running, "gateway", "/large") == (200, large), "the gateway serves the page")
        until(lambda: get(running, "gateway", "/app/") == (200, b"page"), "the app reads the page")
        until(lambda: get(running, "s3", "/_dws/readyz")[0] == 200, "the S3 gateway reaches the balancer")

    check_all_paths()
    rotate(running)
    for name in restarted.split():
        restart(running, name)
        running.wait_alive()
        # The app's client has been idle since the restart. It must not keep trying its old key either.
        until(lambda: not problems(running), "no node is refused", WITHIN_S)
        check_all_paths()


def test_status_watch_takes_the_new_key_from_the_keys_file(running: NodeCluster) -> None:
    with running.spawn("status", "--watch", "--json", stderr=None) as watch:
        try:
            reports = map(json.loads, watch.stdout)
            until(lambda: "error" not in next(reports), "the first report")
            rotate(running)
            until(lambda: next(reports).get("error") == NotAllowed.code, "the old key expires")
            until(lambda: "error" not in next(reports), "a report with the new key", WITHIN_S)
        finally:
            watch.kill()


@pytest.mark.parametrize(
    ("is_other_cluster", "cause"), [(False, "whose key expired"), (True, "key of another cluster")]
)
def test_doctor_reports_a_gateway_that_is_locked_out(
    running: NodeCluster, is_other_cluster: bool, cause: str, tmp_path: Path
) -> None:
    own = new_keys(tmp_path / "own") if is_other_cluster else shutil.copy(running.keys, tmp_path / "own")
    rotate(running)
    running.add("gateway", "--keys", own, role="gateway").start()
    until(lambda: cause in problems(running).get(("key-refused", "cluster"), ""), "doctor names it", WITHIN_S)
    if not is_other_cluster:
        shutil.copy(running.keys, own)
        until(lambda: get(running, "gateway", "/_dws/readyz")[0] == 200, "the gateway needs no restart")
        until(lambda: not problems(running), "doctor finds the cluster healthy")


def test_web_server_with_old_keys_is_reported_and_rejoins_with_new_keys(
    running: NodeCluster, tmp_path: Path
) -> None:
    own = shutil.copy(running.keys, tmp_path / "own")
    arguments = running.nodes["web-2"].arguments
    arguments[arguments.index("--keys") + 1] = str(own)
    restart(running, "web-2")
    running.wait_alive()
    rotate(running)
    until(lambda: ("keys-differ", "web-2") in problems(running), "doctor names the server", WITHIN_S)
    # Its open connections to the balancer are kept.
    running.wait_alive("web-2")

    restart(running, "balancer")
    until(lambda: ("key-refused", "cluster") in problems(running), "doctor names the refusal", WITHIN_S)
    assert not any("address" in text for text in problems(running).values())

    shutil.copy(running.keys, own)
    running.wait_alive()
