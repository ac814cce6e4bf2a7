"""Apps in a real cluster: requests are answered while workers are killed, hung and replaced."""

import http.client
import os
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import sha256
from itertools import repeat
from pathlib import Path

import pytest

from dws import __version__
from tests.apps.served import ServedApp
from tests.apps.tried import PART
from tests.support.launcher.launch import Cluster
from tests.support.waiting import until
from tests.web.sites.background import repeating
from tests.web.sites.client import ask, version_path
from tests.web.sites.clusters import proxy_gateway
from tests.web.sites.protocols import HTTP2, flags_for

pytestmark = pytest.mark.slow
pytest.importorskip("werkzeug")


@pytest.fixture(scope="module")
def gateways(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Return the URLs of a gateway for each protocol."""
    with proxy_gateway(cluster, *flags_for(HTTP2, tmp_path_factory.mktemp("tls"))) as secure:
        yield [cluster.gateway, secure]


def answered(url: str) -> None:
    until(lambda: ask(url).status == 200, f"{url} is answered")


def pids(gateway: str) -> set[int]:
    return {int(ask(f"{gateway}/shop/x").body.split()[0]) for _ in range(20)}


def answering(gateway: str, count: int) -> set[int]:
    """Wait until `count` processes answer, and return their ids. A later sample may miss a busy one."""
    answered(f"{gateway}/shop/x")
    return until(lambda: len(seen := pids(gateway)) == count and seen, f"{count} processes answer")


def test_app_serves_its_prefix_and_hides_the_pages_below_it(
    cluster: Cluster, gateways: list[str], tmp_path: Path
) -> None:
    cluster.admin.put({"/index.html": b"the site", "/shop/hidden.html": b"a page"})
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop", "--workers", "2"):
        for gateway in gateways:
            answering(gateway, 2)
            assert ask(f"{gateway}/")[::2] == (200, b"the site")
            told = ask(f"{gateway}/shop/hidden.html?a=1", "DELETE").body
            assert told.split()[1:] == [b"DELETE", b"/shop", b"/hidden.html"]
            for name, expected in (("/index.html", 200), ("/shop/hidden.html", 404)):
                assert ask(gateway + version_path(cluster, name)).status == expected
            assert ask(f"{gateway}/shop/x").headers.get_all("set-cookie") == ["a=1", "b=2"]
        assert {each.dws_version for each in cluster.status().apps} == {__version__}


def test_large_bodies_are_streamed_and_app_failures_are_logged(
    cluster: Cluster, gateways: list[str], tmp_path: Path, is_release_run: bool
) -> None:
    parts = 2000 if is_release_run else 300
    digest = sha256(PART * parts)
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop") as app:
        for gateway in gateways:
            start = len(app.output)
            answered(f"{gateway}/shop/x")
            status, _, told = ask(f"{gateway}/shop/takes", "PUT", repeat(PART, parts))
            assert (status, told.decode()) == (200, f"{parts * len(PART)} {digest.hexdigest()}")
            status, _, large = ask(f"{gateway}/shop/large/{parts}")
            assert status == 200 and sha256(large).digest() == digest.digest()
            with pytest.raises(http.client.IncompleteRead):
                ask(f"{gateway}/shop/breaks")
            assert ask(f"{gateway}/shop/fails").status == 500
            for text in ("in the midst of an answer", "as it was told to"):
                until(lambda text=text, start=start: text in app.output[start:], f"{text!r} is logged")


@contextmanager
def visitors(gateway: str) -> Iterator[Counter[tuple[str, int]]]:
    """Keep requests in progress during the block, and count them by method and status."""
    seen = Counter()

    def visit(method: str) -> None:
        status = ask(f"{gateway}/shop/sleeps/0.03", method, b"a=1" if method == "POST" else None).status
        seen[method, status] += 1

    with repeating([partial(visit, method) for method in ["GET"] * 4 + ["POST"] * 2], pause_s=0):
        yield seen


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_get_request_fails_when_a_worker_dies_or_hangs(
    cluster: Cluster, tmp_path: Path, signal_number: int
) -> None:
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop", "--workers", "3"):
        lost = answering(cluster.gateway, 3)
        with visitors(cluster.gateway) as seen:
            for _ in range(2):
                pid = lost.pop()
                os.kill(pid, signal_number)
                before = seen["GET", 200]
                until(lambda: seen["GET", 200] > before + 200, "requests go on")  # noqa: B023
                if signal_number == signal.SIGSTOP:
                    os.kill(pid, signal.SIGCONT)
        assert seen["GET", 200] and seen["POST", 200]
        assert set(seen) <= {("GET", 200), ("POST", 200), ("POST", 502)}
        # At most what the two had at that moment.
        assert seen["POST", 502] <= 4


def test_a_rollout_fails_no_request(cluster: Cluster, tmp_path: Path) -> None:
    old = ServedApp(cluster, tmp_path / "old", "tried:app", "/shop", "--name", "shop-1")
    new = ServedApp(cluster, tmp_path / "new", "tried:app", "/shop", "--name", "shop-2")
    with old:
        answered(f"{cluster.gateway}/shop/x")
        # The new app starts after the visitors, and stops after them.
        with ExitStack() as stack, visitors(cluster.gateway) as seen:
            stack.enter_context(new)
            before = answering(cluster.gateway, 2)
            cluster.admin.drain("shop-1")
            until(lambda: len(pids(cluster.gateway)) == 1, "the new one alone answers")
            old.close()
            count = seen.total()
            until(lambda: seen.total() > count + 200, "requests go on")
            assert pids(cluster.gateway) < before
        assert set(seen) == {("GET", 200), ("POST", 200)}


def test_app_that_cannot_be_loaded_exits_with_the_reason(cluster: Cluster, tmp_path: Path) -> None:
    app = ServedApp(cluster, tmp_path / "log", "tried:apple", "/apple").start()
    assert app.process.wait(60) == 2
    assert "apple" in app.output.splitlines()[-1]
