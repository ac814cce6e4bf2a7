"""The response times of a dws host for files on a slow disk: alone, during a backup, and during a scrub."""

import os
import random
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import dws
from dws.protocol.config import Config
from loadgen.bench.checked_requests import get, p99_ms, send
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.cold_disk import DELAY_MS, LARGE, SITE
from loadgen.bench.one_host.people import PATIENCE_S
from loadgen.bench.one_host.servers import DWS, DwsHost, private_environment
from loadgen.bench.one_host.slow_disk import SlowDisk, slow_disk
from loadgen.bench.peers import output_of
from loadgen.bench.run import Run

_CONNECTIONS: Final = 20
_REQUEST_EVERY_S: Final = 0.01
_WARM_UP_SHARE: Final = 0.05
_PHASES: Final = ("alone", "alone again", "backup", "scrub")


class _Phases:
    """The measurements on one host. Each has its own images, so that the gateway has cached none of them."""

    def __init__(
        self, run: Run, directory: Path, disk: SlowDisk, host: DwsHost, images: Sequence[Path]
    ) -> None:
        self._run = run
        self._directory = directory
        self._disk = disk
        self._url = f"{host.url}/{images[0].parent.name}"
        self._environment = private_environment(directory) | host.client_variables
        requests = [get(f"{self._url}/{it.name}", it.read_bytes()) for it in images]
        random.Random(1).shuffle(requests)
        self._requests = {phase: requests[at :: len(_PHASES)] for at, phase in enumerate(_PHASES)}

    def run_dws(self, *arguments: str) -> None:
        output_of(["nice", *DWS, *arguments], self._environment)

    def measure_alone(self) -> None:
        """Note the better of two measurements, because a stall in this one would flatter the others."""
        results = []
        for phase in ("alone", "alone again"):
            self._prepare(phase)
            results.append(self._visit(phase))
        self._run.note("cold-alone", min(results))

    def measure_backup(self) -> None:
        """Measure during a first backup to another disk. The visitors stop early if the backup ends."""
        self._prepare("backup")
        with ThreadPoolExecutor(1) as pool:
            backup = pool.submit(self.run_dws, "backup", str(self._directory / "backup"))
            figure = self._visit("backup", backup.done)
            backup.result()
        self._run.note("cold-backup", figure)

    def measure_scrub(self, client: dws.Client) -> None:
        """Turn scrubbing on at the default rate, and measure during the scrub that this begins."""
        self.run_dws("config", "set", f"scrub_bytes_s={Config().scrub_bytes_s}")
        self._prepare("scrub")
        [server] = client.status().servers
        before = client.node_stats(server.name).counters
        figure = self._visit("scrub")
        after = client.node_stats(server.name).counters
        if not self._run.result.small:  # a scrub of the small data set ends too soon
            check_scrub_ran(before, after)
        self._run.note("cold-scrub", figure)

    def _prepare(self, phase: str) -> None:
        """Let the gateway connect to the web server, and empty the page cache."""
        requests = self._requests[phase]
        warm_up = [requests.pop() for _ in range(round(len(requests) * _WARM_UP_SHARE))]
        send(self._url, warm_up, _CONNECTIONS)
        os.sync()
        self._disk.evict()

    def _visit(self, phase: str, is_over: Callable[[], bool] = lambda: False) -> float:
        requests = self._requests[phase]
        with self._run.watched():
            return p99_ms(send(self._url, requests, _CONNECTIONS, every_s=_REQUEST_EVERY_S, is_over=is_over))


def check_scrub_ran(before: Mapping[str, float], after: Mapping[str, float]) -> None:
    """Raise DriverFailed unless a web server's counters show a scrub during all the time between them."""
    if after["scrub parts good"] <= before["scrub parts good"]:
        raise DriverFailed("the scrubber verified no page while the visitors were measured")
    if after["scrub rounds"]:
        raise DriverFailed("the scrub ended before the measurement of the visitors did")


def measure_cold_visitors(run: Run, directory: Path) -> None:
    run.say(f"visitors of a dws host with {DELAY_MS} ms per disk access: alone, backup and scrub")
    with slow_disk(directory, DELAY_MS) as disk, DwsHost(run, disk.path / "host") as host:
        images = SITE.scaled(run).write(directory / "site")
        host.deploy(directory / "site")
        phases = _Phases(run, directory, disk, host, images)
        # This file makes the backup and the scrub last longer than the visits.
        [large] = LARGE.scaled(run).write(directory / "large")
        phases.run_dws("put", str(large), "--to", "/large/")
        phases.run_dws("config", "set", "scrub_bytes_s=0")
        if run.wants("cold-alone"):
            phases.measure_alone()
        if run.wants("cold-backup"):
            phases.measure_backup()
        if run.wants("cold-scrub"):
            with host.client(PATIENCE_S) as client:
                phases.measure_scrub(client)
