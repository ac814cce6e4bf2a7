"""The CPU time of a new host's start and of `dws ls`, against another dws release. The two take turns."""

import compileall
import shutil
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Final

import psutil

import dws
from loadgen.bench import table
from loadgen.bench.comparison import in_turn, turn_count
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import DWS, LOOPBACK, Certificate, DwsHost, private_environment
from loadgen.bench.peers import Missing, output_of
from loadgen.bench.quiet import cpu_of_ended
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.stages import Stages

_NAMES: Final = [f"/listed/{number:03}.jpg" for number in range(100)]
#: Linux reports CPU time in steps of 10 ms, so each sample is the mean of several commands.
_LISTINGS: Final = 5
_TIMEOUT_S: Final = 60.0


def _host_cpu_s(host: DwsHost) -> float:
    """Return the CPU time of the agent and its descendants, including those that have ended."""
    agent = psutil.Process(host.processes[0][1])
    return float(sum(sum(process.cpu_times()[:4]) for process in (agent, *agent.children(recursive=True))))


def _listing_cpu_s(environment: Mapping[str, str]) -> float:
    before_s = cpu_of_ended()
    for _ in range(_LISTINGS):
        if output_of([*DWS, "ls", "/listed/"], environment).split() != _NAMES:
            raise DriverFailed("`dws ls` did not list the stored files")
    return (cpu_of_ended() - before_s) / _LISTINGS


def _measure_release(run: Run, directory: Path, source: Path, certificate: Certificate) -> dict[str, float]:
    """Start a host of the release in `source`, and return the CPU seconds of each task."""
    with DwsHost(run, directory, certificate, source=source) as host:
        start_s = _host_cpu_s(host)
        with host.client(_TIMEOUT_S) as client:
            client.create_bucket("listed")
            client.put(dict.fromkeys(_NAMES, b"photo"))
            token = client.create_access_key("laptop", admin=True).token
        common = private_environment(directory) | {"DWS_CONFIG": "", "PYTHONPATH": str(source)}
        login = {"DWS_GATEWAY": host.url, "DWS_TOKEN": token, "SSL_CERT_FILE": str(certificate[0])}
        direct_s, gateway_s = _listing_cpu_s(common | host.client_variables), _listing_cpu_s(common | login)
    shutil.rmtree(directory)
    return {"host": start_s, "ls": direct_s, "ls-https": gateway_s}


def measure_startup(run: Run, directory: Path) -> None:
    if run.baseline is None:
        raise Missing("the source tree of another dws release (--baseline)")
    run.say("the CPU time of a host's start and of `dws ls`")
    sources = {"startup": Path(dws.__file__).resolve().parents[1], "baseline": run.baseline.resolve()}
    for source in sources.values():
        for package in ("dws", "patterns"):
            if not compileall.compile_dir(source / package, quiet=2):
                raise Missing(f"bytecode for {source / package}; make that directory writable")
    certificate = self_signed(directory / "certificate", LOOPBACK)
    samples_s: dict[str, list[float]] = defaultdict(list)
    with run.watched():
        for turn in range(turn_count(run)):
            for side in in_turn(run, list(sources), turn):
                measured = _measure_release(run, directory / side, sources[side], certificate)
                for task, cpu_s in measured.items():
                    samples_s[f"{side}-{task}"].append(cpu_s)
    for key in filter(run.wants, samples_s):
        run.note(key, median(samples_s[key]))


STARTUP_STAGES: Final[Stages] = ((tuple(table.STARTUP), measure_startup),)
