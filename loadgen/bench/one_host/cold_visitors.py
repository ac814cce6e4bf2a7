"""The response times of a dws host for files on a slow disk: alone, during a backup, and during a scrub."""

import asyncio
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import dws
from dws.protocol.config import Config
from loadgen.bench import table
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.checked_requests import Request, response_times, time_requests
from loadgen.bench.one_host.cold_disk import LARGE, SITE
from loadgen.bench.one_host.people import PATIENCE_S, get_request
from loadgen.bench.one_host.servers import DWS, DwsHost, private_environment
from loadgen.bench.one_host.slow_disk import SlowDisk, slow_disk
from loadgen.bench.peers import output_of
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages

_CONNECTIONS: Final = 20
_REQUEST_EVERY_S: Final = 0.01
_WARM_UP_SHARE: Final = 0.05
_PHASES: Final = ("alone", "alone again", "backup", "scrub")


class _Phases:
    """The measurements on one host. Each has its own images, so that the gateway has cached none of them."""

    def __init__(
        self, run: Run, directory: Path, disk: SlowDisk, host: DwsHost, images: Sequence[Path], prefix: str
    ) -> None:
        self._run = run
        self._directory = directory
        self._disk = disk
        self._prefix = prefix
        self._url = f"{host.url}/{images[0].parent.name}"
        self._environment = private_environment(directory) | host.client_variables
        requests = [Request(get_request(f"{self._url}/{it.name}"), it.read_bytes()) for it in images]
        random.Random(1).shuffle(requests)
        self._requests = {phase: requests[at :: len(_PHASES)] for at, phase in enumerate(_PHASES)}

    def is_wanted(self, phase: str) -> bool:
        return any(key.startswith(f"{self._prefix}-{phase}-") for key in self._run.keys)

    def run_dws(self, *arguments: str) -> None:
        output_of(["nice", *DWS, *arguments], self._environment)

    def measure_alone(self) -> None:
        """Note the better of two measurements, because a stall in this one would flatter the others."""
        results = []
        for phase in ("alone", "alone again"):
            self._prepare(phase)
            results.append(self._visit(phase))
        self._note("alone", min(results, key=lambda figures: figures["p99"]))

    def measure_backup(self) -> None:
        """Measure during a first backup to another disk. The visitors stop early if the backup ends."""

        def back_up() -> float:
            began_at = time.monotonic()
            self.run_dws("backup", str(self._directory / "backup"))
            return time.monotonic() - began_at

        self._prepare("backup")
        with ThreadPoolExecutor(1) as pool:
            backup = pool.submit(back_up)
            figures = self._visit("backup", backup.done)
            self._note("backup", figures | {"time": backup.result()})

    def measure_scrub(self, client: dws.Client) -> None:
        """Turn scrubbing on at the default rate, and measure during the scrub that this begins."""
        self.run_dws("config", "set", f"scrub_bytes_s={Config().scrub_bytes_s}")
        self._prepare("scrub")
        [server] = client.status().servers
        before = client.node_stats(server.name).counters
        figures = self._visit("scrub")
        after = client.node_stats(server.name).counters
        if not self._run.result.small:  # a scrub of the small data set ends too soon
            check_scrub_ran(before, after)
        self._note("scrub", figures)

    def _prepare(self, phase: str) -> None:
        """Let the gateway connect to the web server, and empty the page cache."""
        requests = self._requests[phase]
        warm_up = [requests.pop() for _ in range(round(len(requests) * _WARM_UP_SHARE))]
        asyncio.run(time_requests(self._url, warm_up, _CONNECTIONS))
        os.sync()
        self._disk.evict()

    def _visit(self, phase: str, is_over: Callable[[], bool] = lambda: False) -> dict[str, float]:
        visits = response_times(self._url, self._requests[phase], _CONNECTIONS, _REQUEST_EVERY_S, is_over)
        with self._run.watched():
            before_mb = self._disk.read_mb()
            waits_s = sorted(asyncio.run(visits))
            return {"p99": 1000 * waits_s[len(waits_s) * 99 // 100], "mb": self._disk.read_mb() - before_mb}

    def _note(self, phase: str, figures: Mapping[str, float]) -> None:
        for name, figure in figures.items():
            if self._run.wants(key := f"{self._prefix}-{phase}-{name}"):
                self._run.note(key, figure)


def check_scrub_ran(before: Mapping[str, float], after: Mapping[str, float]) -> None:
    """Raise DriverFailed unless a web server's counters show a scrub during all the time between them."""
    if after["scrub parts good"] <= before["scrub parts good"]:
        raise DriverFailed("the scrubber verified no page while the visitors were measured")
    if after["scrub rounds"]:
        raise DriverFailed("the scrub ended before the measurement of the visitors did")


def measure_cold_visitors(delay_ms: int, run: Run, directory: Path) -> None:
    run.say(f"visitors of a dws host with {delay_ms} ms per disk access: alone, backup and scrub")
    with slow_disk(directory, delay_ms) as disk, DwsHost(run, disk.path / "host") as host:
        images = SITE.scaled(run).write(directory / "site")
        host.deploy(directory / "site")
        phases = _Phases(run, directory, disk, host, images, f"host-{delay_ms}ms")
        # This file makes the backup and the scrub last longer than the visits.
        [large] = LARGE.scaled(run).write(directory / "large")
        phases.run_dws("put", str(large), "--to", "/large/")
        phases.run_dws("config", "set", "scrub_bytes_s=0")
        if phases.is_wanted("alone"):
            phases.measure_alone()
        if phases.is_wanted("backup"):
            phases.measure_backup()
        if phases.is_wanted("scrub"):
            with host.client(PATIENCE_S) as client:
                phases.measure_scrub(client)


COLD_VISITOR_STAGES: Final[Stages] = tuple(
    (tuple(rows), partial(measure_cold_visitors, delay_ms))
    for delay_ms, rows in table.COLD_VISITOR_ROWS.items()
)
