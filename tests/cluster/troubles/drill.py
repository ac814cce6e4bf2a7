"""A seeded drill that puts a cluster through ordinary troubles, under the load of visitors and writers.

    python -P tests/cluster/troubles/run.py DIRECTORY --hosts 2 --seed 7 [--names] [TROUBLE ...]

It fails if a running host fails or delays a visit to a public page that it stores, if protected content
leaks, or if an acknowledged write is lost. It needs root, and leaves the hosts' logs in DIRECTORY.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import dws
from dws.errors import DwsError
from loadgen.drill.bodies import body
from loadgen.drill.readback import read_back
from loadgen.drill.report import DrillReport
from loadgen.drill.workload import Shape, Workload
from tests.cluster.troubles.stage import Stage
from tests.cluster.troubles.troubles import TROUBLES, draw
from tests.cluster.troubles.visitors import WAIT_MAX_S

#: The drill's processes and mounts end with these namespaces.
ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
_IS_ISOLATED = "DRILL_IS_ISOLATED"
_SHAPE = Shape(pages=40, large_bytes=1 << 20, threads=2, shared=False, rest_s=0.2, timeout_s=5.0)
#: A trouble outlasts the gateways' leases and the longest allowed wait.
_TROUBLE_S = 8.0
#: The time in which a new site must reach each host's catalog.
_CALM_S = 2.0


def start_writers(stage: Stage, seed: int) -> Workload:
    def add_page(client: dws.Client, rng: Random, _thread: int) -> None:
        """Store a page under a new name, so that no later write can hide its loss."""
        name = f"/drill/added/{rng.getrandbits(64):x}"
        with suppress(DwsError):  # writes may fail during a trouble
            client.put({name: body(name, 0, 1000)})
            workload.initial[name] = 0

    workload = Workload(stage.endpoint, _SHAPE, seed)
    workload.preload()
    workload.jobs.append(add_page)
    workload.start()
    return workload


def play(stage: Stage, name: str) -> None:
    unvisited = stage.deploy_site()
    time.sleep(_CALM_S)
    print(time.strftime("%T"), name, flush=True)
    earlier = len(stage.findings.problems)
    try:
        with TROUBLES[name].play(stage):
            stage.send_visitors_to(unvisited)
            time.sleep(_TROUBLE_S)
        stage.wait_until_whole()
    finally:
        problems = stage.findings.problems[earlier:]
        print(f"  {stage.findings.take_summary()}, {len(problems)} problems", flush=True)


def lost_writes(stage: Stage, workload: Workload, seed: int) -> list[str]:
    """Read every copy of every page, and check that the writers' history is linearizable."""
    stage.wait_until_whole()
    report = DrillReport(
        "troubles", seed, [], stage.size, _SHAPE.pages, _SHAPE.page_bytes, _SHAPE.threads, [], 0
    )
    read_back(stage.endpoint, workload, report, min(2, stage.size))
    print(f"read back {report.read_back.pages} pages, and checked {report.operations} operations")
    return report.read_back.problems + report.problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--hosts", type=int, choices=(1, 2, 3), required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--names", action="store_true", help="the hosts know each other by name")
    parser.add_argument("--max-wait", type=float, default=WAIT_MAX_S, help="seconds that a visit may take")
    parser.add_argument("troubles", nargs="*", help=f"by default, all that apply: {', '.join(TROUBLES)}")
    options = parser.parse_intermixed_args()
    if _IS_ISOLATED not in os.environ:
        os.environ[_IS_ISOLATED] = "1"
        os.execvp(ISOLATED[0], [*ISOLATED, sys.executable, *sys.orig_argv[1:]])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    rng = Random(options.seed)
    with closing(Stage(options.directory.resolve(), options.hosts, options.names, rng)) as stage:
        problems = stage.findings.problems
        stage.findings.wait_max_s = options.max_wait
        stage.begin()
        workload = start_writers(stage, options.seed)
        try:
            for name in options.troubles or draw(options.hosts, options.names, rng):
                play(stage, name)
        except BaseException:
            print(*problems, sep="\n")
            raise
        finally:
            workload.stop()
        problems += lost_writes(stage, workload, options.seed)
    print(*problems, sep="\n")
    return 1 if problems else 0
