"""A web server killed under HTTP load: through a proxy gateway no request fails, and a client that follows
redirects sees no failure if it retries once.

Several threads ask for pages through the gateway, while one server after the other is killed
with everything that it is made of, and comes back. Every body is compared.
"""

import http.client
import random
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from dws.protocol.config import MODES, REDIRECT
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.background import repeating
from tests.web.sites.client import follow, is_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

THREADS = 6
#: Before the second try. A killed server is routed away from within 250 ms; curl would wait 1 s.
RETRY_AFTER_S = 0.25
#: Read before each kill and after each return.
READS = 300
PAGES = {f"/page-{number:03}.txt": f"page {number}\n".encode() * 300 for number in range(200)}


def kill(pid: int) -> None:
    """The web server and its HTTP endpoint, at once."""
    process = psutil.Process(pid)
    family = [process, *process.children(recursive=True)]
    assert len(family) > 1, "it has an endpoint's process"
    process.kill()
    for child in family[1:]:
        with suppress(psutil.NoSuchProcess):  # it has ended with its parent
            child.kill()
    psutil.wait_procs(family[1:], timeout=10)


def problem_with(gateway: str, name: str) -> str:
    """Read a page, and return what went wrong, if anything did."""
    try:
        status, _, body = follow(gateway + name)
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    return "" if (status, body) == (200, PAGES[name]) else f"{status}: {body[:200]!r}"


@pytest.mark.parametrize("mode", MODES)
def test_reads_succeed_while_web_servers_are_killed(tmp_path: Path, mode: str, is_release_run: bool) -> None:
    problems: list[str] = []

    def read() -> None:
        name = random.choice(list(PAGES))
        problem = problem_with(cluster.gateway, name)
        if problem and mode == REDIRECT:
            time.sleep(RETRY_AFTER_S)
            problem = problem_with(cluster.gateway, name)
        problems.append(problem)

    def read_more() -> None:
        wanted = len(problems) + READS
        until(lambda: len(problems) >= wanted, f"{READS} more reads")

    def kill_and_await(name: str) -> None:
        kill(pid := cluster.node(name)["pid"])
        read_more()
        until(lambda: cluster.node(name)["pid"] not in (pid, None), f"{name} is started again")
        url = until(lambda: cluster.http_endpoints().get(name), f"{name} is back with its endpoint")
        # The balancer may still report the endpoint of the killed process.
        until(lambda: is_healthy(url), f"{name} answers at {url}")

    options = {"layout": SupervisedCluster, "webservers": 4 if is_release_run else 3, "down_dead_s": 1.0}
    with launch(tmp_path / "data", "--http-mode", mode, **options) as cluster:
        cluster.admin.put(PAGES)
        with repeating([read] * THREADS, pause_s=0 if is_release_run else 0.03):
            read_more()
            for name in ("web-1", "web-2") if is_release_run else ("web-1",):
                kill_and_await(name)
                read_more()
    assert set(problems) == {""}
