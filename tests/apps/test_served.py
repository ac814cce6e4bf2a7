"""Apps in a real cluster: found, loaded, killed, hung, replaced, and all the same answered."""

import http.client
import os
import signal
from collections import Counter
from collections.abc import Iterator
from hashlib import sha256
from itertools import repeat
from pathlib import Path
from threading import Event, Thread

import pytest

from dws import __version__
from dws.protocol.names import format_version
from tests.apps.served import ServedApp
from tests.apps.tried import PART
from tests.http.protocols import HTTP1, PROTOCOLS, connect, flags_for
from tests.launcher.launch import SupervisedCluster, launch
from tests.waiting import until

pytestmark = pytest.mark.slow
pytest.importorskip("werkzeug")


@pytest.fixture(scope="module")
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SupervisedCluster]:
    data = tmp_path_factory.mktemp("apps") / "data"
    flags = flags_for(getattr(request, "param", HTTP1), data.parent)
    with launch(data, "--http-mode", "proxy", *flags, layout=SupervisedCluster) as running:
        with running.client() as client:
            client.put({"/index.html": b"the site", "/shop/hidden.html": b"a page"})
        yield running


def ask(url: str, path: str, method: str = "GET", body: object = None) -> tuple[int, bytes]:
    connection = connect(url)
    try:
        connection.request(method, path, body=body)  # type: ignore[arg-type]
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def answered(cluster: SupervisedCluster, path: str) -> None:
    until(lambda: ask(cluster.gateway, path)[0] == 200, f"{path} is answered")


def pids(cluster: SupervisedCluster) -> set[int]:
    return {int(ask(cluster.gateway, "/shop/x")[1].split()[0]) for _ in range(20)}


def answering(cluster: SupervisedCluster, count: int) -> set[int]:
    """The processes, once so many answer. The next look may miss one that is busy."""
    return set(until(lambda: len(seen := pids(cluster)) == count and seen, f"{count} processes answer"))


@pytest.mark.parametrize("cluster", PROTOCOLS, indirect=True)
def test_app_serves_its_prefix_and_hides_the_pages_below_it(
    cluster: SupervisedCluster, tmp_path: Path
) -> None:
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop", "--workers", "2"):
        answered(cluster, "/shop/x")
        answering(cluster, 2)
        assert ask(cluster.gateway, "/") == (200, b"the site")
        _, told = ask(cluster.gateway, "/shop/hidden.html?a=1", "DELETE")
        assert told.split()[1:] == [b"DELETE", b"/shop", b"/hidden.html"]
        status = cluster.status()
        assert {each.dws_version for each in status.apps} == {__version__}
        with cluster.client() as client:
            [hidden, index] = client.stat(["/shop/hidden.html", "/index.html"])
        for stat, expected in ((index, 200), (hidden, 404)):
            assert stat is not None
            version = format_version(stat.record.version)
            path = f"/_dws/version/{status.cluster.hex()}/{version}{stat.record.name}"
            assert ask(cluster.gateway, path)[0] == expected
        for url in cluster.http_endpoints().values():
            until(lambda url=url: ask(url, "/shop/x")[0] == 200, "a web server sends it on, too")
        connection = connect(cluster.gateway)
        connection.request("GET", "/shop/x")
        answer = connection.getresponse()
        assert answer.headers.get_all("set-cookie") == ["a=1", "b=2"]
        connection.close()


@pytest.mark.parametrize("cluster", PROTOCOLS, indirect=True)
def test_large_bodies_are_streamed_and_app_failures_are_logged(
    cluster: SupervisedCluster, tmp_path: Path
) -> None:
    parts = 2000
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop") as app:
        answered(cluster, "/shop/x")
        status, told = ask(cluster.gateway, "/shop/takes", "PUT", repeat(PART, parts))
        digest = sha256(PART * parts)
        assert (status, told.decode()) == (200, f"{parts * len(PART)} {digest.hexdigest()}")
        status, large = ask(cluster.gateway, f"/shop/large/{parts}")
        assert status == 200 and sha256(large).digest() == digest.digest()
        with pytest.raises(http.client.IncompleteRead):
            ask(cluster.gateway, "/shop/breaks")
        until(lambda: "in the midst of an answer" in app.output, "the break is logged")
        assert ask(cluster.gateway, "/shop/fails")[0] == 500
        until(lambda: "as it was told to" in app.output, "the failure is logged")


class Visitors:
    """Ask for things all the time, until it is left; `seen` counts (method, status)."""

    def __init__(self, url: str, path: str) -> None:
        self.seen: Counter[tuple[str, int]] = Counter()
        self._url = url
        self._path = path
        self._ended = Event()
        self._threads = [Thread(target=self._visit, args=(method,)) for method in ["GET"] * 4 + ["POST"] * 2]

    def __enter__(self) -> "Visitors":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()

    def _visit(self, method: str) -> None:
        while not self._ended.is_set():
            try:
                self.seen[
                    method, ask(self._url, self._path, method, b"a=1" if method == "POST" else None)[0]
                ] += 1
            except OSError:
                self.seen[method, 0] += 1


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_get_request_fails_when_a_worker_dies_or_hangs(
    cluster: SupervisedCluster, tmp_path: Path, signal_number: int
) -> None:
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop", "--workers", "3"):
        answered(cluster, "/shop/x")
        lost = answering(cluster, 3)
        with Visitors(cluster.gateway, "/shop/sleeps/0.01") as visitors:
            for _ in range(2):
                pid = lost.pop()
                os.kill(pid, signal_number)
                before = visitors.seen["GET", 200]
                until(lambda: visitors.seen["GET", 200] > before + 200, "requests go on")  # noqa: B023
                if signal_number == signal.SIGSTOP:
                    os.kill(pid, signal.SIGCONT)
        assert visitors.seen["GET", 200] and visitors.seen["POST", 200]
        assert set(visitors.seen) <= {("GET", 200), ("POST", 200), ("POST", 502)}
        # At most what the two had at that moment.
        assert visitors.seen["POST", 502] <= 4


def test_a_rollout_fails_no_request(cluster: SupervisedCluster, tmp_path: Path) -> None:
    old = ServedApp(cluster, tmp_path / "old", "tried:app", "/shop", "--name", "shop-1")
    new = ServedApp(cluster, tmp_path / "new", "tried:app", "/shop", "--name", "shop-2")
    with old:
        answered(cluster, "/shop/x")
        with Visitors(cluster.gateway, "/shop/sleeps/0.01") as visitors, new:
            before = answering(cluster, 2)
            with cluster.client() as client:
                client.drain("shop-1")
            until(lambda: len(pids(cluster)) == 1, "the new one alone answers")
            old.close()
            seen = sum(visitors.seen.values())
            until(lambda: sum(visitors.seen.values()) > seen + 200, "requests go on")
            assert pids(cluster) < before
            visitors.__exit__()
        assert set(visitors.seen) == {("GET", 200), ("POST", 200)}


def test_app_that_cannot_be_loaded_exits_with_the_reason(cluster: SupervisedCluster, tmp_path: Path) -> None:
    app = ServedApp(cluster, tmp_path / "log", "tried:apple", "/apple").start()
    assert app.process.wait(60) == 2
    assert "apple" in app.output.splitlines()[-1]
