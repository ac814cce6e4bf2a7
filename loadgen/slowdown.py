"""An experiment that slows one web server down, lets it recover, and counts where the reads go meanwhile.

The server and its HTTP process are stopped for nine tenths of the time, as a CPU quota of 10 % would stop
them. They keep answering, so the server stays alive, and only load balancing can move reads away from it.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from math import ceil
from random import Random
from typing import Final
from urllib.parse import quote, urlsplit

import psutil
from msgspec import Struct

from dws.errors import DwsError
from dws.supervisor.supervisor import Supervisor
from loadgen.http_connections import Links
from loadgen.http_scenario import HttpError
from loadgen.reports.html_charts import Band, Line, Point, line_chart, style
from loadgen.reports.html_page import figure
from loadgen.reports.record import Check
from loadgen.reports.text import table
from patterns.zeromq import interrupts

ZEROMQ: Final = "ZeroMQ clients"
BROWSERS: Final = "browsers"
#: The length of the intervals in which reads are counted.
INTERVAL_S: Final = 0.5

_STOPPED_S: Final = 0.09
_RUNNING_S: Final = 0.01
_THREADS_PER_KIND: Final = 6
#: The pause after each read. The load must stay light, so that only the slowed server is delayed.
_PAUSE_S: Final = 0.008
_TIMEOUT_S: Final = 30.0

#: A function that reads a page, and returns the name of the web server that delivered it.
_Read = Callable[[str], str]

#: The slowed server should get less than this share of the reads, from this long after it was slowed.
_AVOIDED_SHARE: Final = 0.1
_AVOIDED_AFTER_S: Final = 3.0
#: It should get this part of its earlier share again, from this long after its recovery.
_RESTORED_PART: Final = 0.75
_RESTORED_AFTER_S: Final = 5.0


class Schedule(Struct, frozen=True):
    """When the server is slowed, when it recovers and when the experiment ends, counted from the start."""

    slowed_s: float = 2.0
    recovered_s: float = 7.0
    end_s: float = 13.0


class Slowdown(Struct):
    """The result of the experiment.

    Attributes:
        slowed: The name of the web server that was slowed.
        reads: For each kind of reader, the reads that each server got in each interval.
        failures: The errors of the reads that failed.
    """

    schedule: Schedule
    servers: list[str]
    slowed: str
    reads: dict[str, list[Counter[str]]]
    failures: list[str]

    def share(self, kind: str, server: str, from_s: float, until_s: float) -> float | None:
        """Return a server's share of the reads that began in this time, or None if there were none."""
        intervals = self.reads[kind][round(from_s / INTERVAL_S) : round(until_s / INTERVAL_S)]
        total = sum(counts.total() for counts in intervals)
        return sum(counts[server] for counts in intervals) / total if total else None


def run_slowdown(cluster: Supervisor, names: Sequence[str], schedule: Schedule) -> Slowdown:
    """Read the pages `names` at random while the first web server is slowed. Browsers need a gateway."""
    with cluster.client() as client:
        by_url = {server.http_endpoint: server.name for server in client.status().servers}
    readers: dict[str, Callable[[], AbstractContextManager[_Read]]] = {ZEROMQ: partial(_client, cluster)}
    if cluster.url:
        readers[BROWSERS] = partial(_browser, cluster.url, by_url)
    servers = [node.name for node in cluster.nodes if node.role == "webserver"]
    intervals = range(ceil(schedule.end_s / INTERVAL_S))
    reads = {kind: [Counter[str]() for _ in intervals] for kind in readers}
    result = Slowdown(schedule, servers, servers[0], reads, [])
    began, lock, stop = time.monotonic(), threading.Lock(), threading.Event()

    def keep_reading(kind: str, seed: int) -> None:
        rng = Random(seed)
        with readers[kind]() as read:
            while not stop.wait(_PAUSE_S) and (at_s := time.monotonic() - began) < schedule.end_s:
                try:
                    server = read(rng.choice(names))
                except (DwsError, HttpError, OSError) as error:
                    result.failures.append(str(error))
                    continue
                with lock:
                    reads[kind][int(at_s / INTERVAL_S)][server] += 1

    with ThreadPoolExecutor(len(readers) * _THREADS_PER_KIND) as pool:
        threads = [pool.submit(keep_reading, kind, n) for kind in readers for n in range(_THREADS_PER_KIND)]
        try:
            _wait_until(began + schedule.slowed_s)
            with slowed_down(cluster.node(result.slowed).pid):
                _wait_until(began + schedule.recovered_s)
            _wait_until(began + schedule.end_s)
        finally:
            stop.set()
        for thread in threads:
            thread.result()
    return result


@contextmanager
def slowed_down(pid: int) -> Iterator[None]:
    """Let a process and its children run only a tenth of the time, until the block ends."""
    parent, stop = psutil.Process(pid), threading.Event()
    processes = [parent, *parent.children(recursive=True)]

    def keep_stopping() -> None:
        while not stop.wait(_RUNNING_S):
            try:
                for process in processes:
                    process.suspend()
                stop.wait(_STOPPED_S)
            finally:
                for process in filter(psutil.Process.is_running, processes):
                    process.resume()

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(keep_stopping)
        try:
            yield
        finally:
            stop.set()
        thread.result()


def _wait_until(due: float) -> None:
    interrupts.sleep(due - time.monotonic())


@contextmanager
def _client(cluster: Supervisor) -> Iterator[_Read]:
    with cluster.client(timeout_s=_TIMEOUT_S) as client:

        def read(name: str) -> str:
            before = client.served.copy()
            client.get(name)
            return next(iter(client.served - before))

        yield read


@contextmanager
def _browser(gateway_url: str, servers_by_url: Mapping[str, str]) -> Iterator[_Read]:
    with closing(Links(_TIMEOUT_S)) as links:

        def read(name: str) -> str:
            status, headers, _ = links.ask("GET", gateway_url + quote(name))
            if status != 302:
                raise HttpError(status, name)
            status, _, _ = links.ask("GET", url := headers["location"])
            if status != 200:
                raise HttpError(status, name)
            return servers_by_url["{0.scheme}://{0.netloc}".format(urlsplit(url))]

        yield read


def _shares(result: Slowdown, kind: str) -> list[float | None]:
    """Return the slowed server's shares before the slowdown, during it and after it."""
    schedule = result.schedule
    periods = (
        (0.0, schedule.slowed_s),
        (schedule.slowed_s + _AVOIDED_AFTER_S, schedule.recovered_s),
        (schedule.recovered_s + _RESTORED_AFTER_S, schedule.end_s),
    )
    return [result.share(kind, result.slowed, *period) for period in periods]


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


def slowdown_table(result: Slowdown) -> str:
    """Return the slowed server's share of each kind of reader, as a table for the terminal."""
    heading = (
        f"share of {result.slowed}", "before", f"{_AVOIDED_AFTER_S:g} s after it was slowed",
        f"{_RESTORED_AFTER_S:g} s after it recovered",
    )  # fmt: skip
    return table([heading, *((kind, *map(_percent, _shares(result, kind))) for kind in result.reads)])


def slowdown_checks(result: Slowdown) -> list[Check]:
    """Return whether all reads succeeded, and whether they avoided the slowed server and came back to it."""
    first = f", the first with: {result.failures[0]}" if result.failures else ""
    checks = [Check(f"{len(result.failures):,} reads failed around the slowdown{first}", not result.failures)]
    for kind in result.reads:
        before, during, after = _shares(result, kind)
        is_avoided = during is not None and during < _AVOIDED_SHARE
        is_restored = before is not None and after is not None and after >= _RESTORED_PART * before
        text = f"{kind} left the slowed server and came back: {_percent(before)}, {_percent(during)}"
        text += f" and {_percent(after)}"
        if not is_avoided:
            text += f"; the target is under {_AVOIDED_SHARE:.0%} of the reads while it is slow"
        if not is_restored:
            share = "" if before is None else f" ({_percent(_RESTORED_PART * before)})"
            text += f"; the target afterwards is at least {_RESTORED_PART:g} times its earlier share{share}"
        checks.append(Check(text, is_avoided and is_restored, must=False))
    return checks


def slowdown_charts(result: Slowdown) -> str:
    """Return an HTML figure for each kind of reader, with each server's share of the reads over time."""
    schedule = result.schedule
    times = [number * INTERVAL_S for number in range(round(schedule.end_s / INTERVAL_S))]
    slow = Band(schedule.slowed_s, schedule.recovered_s, f"{result.slowed} is slowed", "out")
    caption = (
        f"Each server's share of the reads, in intervals of {INTERVAL_S:g} s. In the shaded period,"
        f" {result.slowed} runs only a tenth of the time."
    )

    def points(kind: str, server: str) -> list[Point]:
        return [(at + INTERVAL_S / 2, result.share(kind, server, at, at + INTERVAL_S)) for at in times]

    figures = []
    for kind in result.reads:
        lines = [
            Line(server, points(kind, server), style(number), filled=server == result.slowed)
            for number, server in enumerate(result.servers)
        ]
        title = f"A server slows down: {kind}"
        figures.append(figure(title, caption, line_chart(title, lines, [slow], y_format="{:.0%}".format)))
    return "".join(figures)
