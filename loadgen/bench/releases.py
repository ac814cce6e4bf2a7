"""What releases cost a visitor: the same files, put and deployed, at the same gateways.

Both sides are asked in turns of a second, so that what else the machine does falls on both alike. Requests
are a browser's, with the cookie that its page got.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, Request, build_opener

import dws
from dws.runtime.processes import node_environment
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import GATEWAY, Supervisor
from loadgen.bench import table
from loadgen.bench.driving import DriverFailed, Measured
from loadgen.bench.peers import Asked, Wrk
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages, http_pages, proxy_gateway

#: What a key begins with, which is also its site's folder → the command that stores the site.
_SIDES: Final = {"ordinary": "put", "released": "deploy"}
_PAGE: Final = ("Accept: text/html", "Sec-Fetch-Dest: document")
_PART: Final = ("Accept: */*", "Sec-Fetch-Dest: script")
_FILES: Final = 500
_CONNECTIONS: Final = 32
#: Until one of them has had so many answers: a busy machine takes longer to get the files into memory.
_WARM_UP_RUNS_S: Final = (1, 3, 8)
_WARM_UP_REQUESTS: Final = 12 * _FILES
_WITHIN_S: Final = 120.0


def measure_releases(run: Run, place: Path) -> None:
    run.say("dws with a released (dws deploy) and an ordinary (dws put) site")
    run.result.versions["dws"] = dws.__version__
    wrk, site = Wrk(place), place / "site"
    site.mkdir()
    for number, content in enumerate(http_pages(run, 2 * _FILES)):
        (site / f"{number // 2}.{'js' if number % 2 else 'html'}").write_bytes(content)
    running = Supervisor(ClusterOptions(data=place / "dws", webservers=2, port=0, http_port=0, restart=False))
    try:
        running.start()
        for side, command in _SIDES.items():
            _dws("--balancer", running.endpoint, command, str(site), "--to", f"/{side}")
        os.sync()
        with proxy_gateway(running.endpoint, place) as proxy:
            cookie = _cookie_of(f"{proxy.endpoint}/released/0.html")
            _in_turns(run, wrk, "page", proxy.endpoint, "html", _PAGE)
            _in_turns(run, wrk, "part", proxy.endpoint, "js", (*_PART, f"Cookie: {cookie}"))
        _in_turns(run, wrk, "redirect", running.node(GATEWAY).endpoint, "html", _PAGE)
    finally:
        running.stop()


def _dws(*words: str) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-m", "dws", *words], env=node_environment(), stdin=subprocess.DEVNULL,
        capture_output=True, text=True, timeout=_WITHIN_S, check=False,
    )  # fmt: skip
    if done.returncode:
        raise DriverFailed(f"cannot store the site: {done.stderr.strip()}")


def _cookie_of(url: str) -> str:
    request = Request(url, headers={"Accept": "text/html"})
    with build_opener(ProxyHandler({})).open(request, timeout=_WITHIN_S) as answer:
        return str(answer.headers["Set-Cookie"].partition(";")[0])


def _in_turns(run: Run, wrk: Wrk, what: str, url: str, ending: str, fields: Sequence[str]) -> None:
    def ask(side: str, seconds: int) -> Asked:
        host = f"Host: {urlsplit(url).netloc}"
        heads = [(f"GET /{side}/{number}.{ending} HTTP/1.1", host, *fields) for number in range(_FILES)]
        return wrk.send(url, heads, 0, seconds, _CONNECTIONS)

    turns: dict[str, list[Asked]] = {side: [] for side in _SIDES if run.wants(f"{side}-{what}")}
    for side in turns:
        for seconds in _WARM_UP_RUNS_S:
            if ask(side, seconds).requests >= _WARM_UP_REQUESTS:
                break
    with run.watched():
        for turn in range(max(1, round(run.seconds))):
            for side in sorted(turns, reverse=bool((run.round + turn) % 2)):
                turns[side].append(ask(side, 1))
    for side, asked in turns.items():
        rate = sum(each.requests_per_s for each in asked) / len(asked)
        bad = sum(each.status + each.failed for each in asked)
        run.note(f"{side}-{what}", rate, Measured(0.0, 0, bad=bad))


RELEASE_STAGES: Final[Stages] = ((tuple(table.RELEASES), measure_releases),)
