"""A whole drill: a cluster of its own, load, rounds of a fault, and the verdict.

What lives here: the order of these, and what ends a drill. What must not: what a fault is (faults.py).
"""

import math
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.errors import DwsError
from dws.protocol.config import Config
from dws.protocol.limits import MIB
from dws.supervisor.etcd_members import check_installed
from dws.supervisor.options import config_flags
from loadgen.connecting import own_cluster
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.fault import Fault
from loadgen.drill.faults import LAYOUTS, NODES_LAYOUT
from loadgen.drill.readback import PROBLEMS_KEPT, read_back
from loadgen.drill.report import DrillReport, round_text
from loadgen.drill.stage import WITHIN_S, Stage
from loadgen.drill.watch import NotObserved, Watch
from loadgen.drill.workload import Shape, Workload
from patterns.zeromq import interrupts

_KEYS: Final = "keys"
_PLAIN_COPY_BYTES: Final = 64 * MIB
_PLAIN_STEP_BYTES: Final = 2 * MIB
_NEWCOMERS: Final = 2


class DrillOptions(Struct, frozen=True, kw_only=True):
    """minutes: after them, or with a full history, no round begins. seconds: how long a fault lasts that has
    no end by itself. keep: where the nodes' directories go if the drill fails; None: nowhere, but for their
    logs. lines, slower: as in Fault."""

    fault: str
    rounds: int = 1
    minutes: float = math.inf
    seed: int = 1
    seconds: float = 60.0
    webservers: int = 4
    balancers: int = 1
    shape: Shape = Shape()
    config: Config = Config()
    log_level: str = "info"
    keep: Path | None = None
    keys: bool = False
    lines: tuple[tuple[float, float], ...] = ()
    slower: float = 1.0
    layout: str = NODES_LAYOUT


def run(options: DrillOptions, command: list[str], say: Callable[[str], None]) -> DrillReport:
    """Raises DwsError if the drill could not begin; else whatever happens is in the report."""
    if options.balancers > 1:
        check_installed()
    fault = LAYOUTS[options.layout][options.fault](options.seconds)
    fault.lines = options.lines
    fault.slower = options.slower
    shape = fault.shape(options.shape)
    shape = msgspec.structs.replace(shape, rest_s=max(fault.rest_s, options.shape.rest_s))
    if options.balancers > 1:
        shape = msgspec.structs.replace(shape, newcomers=_NEWCOMERS)
    settings = config_flags(options.config)[1::2]  # KEY=VALUE, without each --set
    report = DrillReport(
        options.fault, options.seed, command, options.webservers, shape.pages, shape.page_bytes,
        shape.threads, settings, len(os.sched_getaffinity(0)), options.balancers,
        layout=options.layout,
    )  # fmt: skip
    with ExitStack() as stack:
        stack.enter_context(interrupts.noted())
        directory = stack.enter_context(interrupts.scratch("dws-drill-"))
        keys = directory / _KEYS if options.keys else None
        stack.enter_context(own_cluster(keys))
        cluster = fault.cluster(
            directory,
            options.webservers,
            options.config,
            balancers=options.balancers,
            proxies=fault.proxies,
            log_level=options.log_level,
            keys=keys,
        )
        stack.callback(cluster.close)
        stack.enter_context(fault.resources)
        try:
            fault.prepare(cluster)
            say(f"{options.fault}: {fault.title}; seed {options.seed}")
            with cluster:
                report.webservers = len(cluster.webservers)
                _play(options, fault, cluster, Workload(cluster.endpoint, shape, options.seed), report, say)
        except KeyboardInterrupt:
            report.interrupted = True
        except Exception:
            _keep(directory, options.keep, say)
            raise
        if report.all_problems:
            _keep(directory, options.keep, say)
    return report


def _play(
    options: DrillOptions,
    fault: Fault,
    cluster: DrillCluster,
    workload: Workload,
    report: DrillReport,
    say: Callable[[str], None],
) -> None:
    watch = Watch(cluster.endpoint, workload.now, cluster.ended)
    stage = Stage(cluster, workload, watch, random.Random(options.seed), say)
    try:
        stage.await_alive(workload.now())
        if not fault.has_load:
            _rounds(options, fault, stage, report)
            return
        shape = workload.shape
        say(
            f"storing {shape.pages:,} pages of {shape.page_bytes:,} bytes, {options.config.copies} copies "
            "each"
        )
        workload.preload()
        fault.preload(workload, cluster.endpoint)
        report.plain_copy_bytes_s = plain_copy_bytes_s(cluster.directory)
        began = workload.now()
        workload.start()
        try:
            _rounds(options, fault, stage, report)
        finally:
            workload.stop()
        report.requests = workload.requests
        report.requests_s = report.requests / (workload.now() - began)
        say("load stopped; reading back every copy of every page")
        _settle(stage, report)
        read_back(cluster.endpoint, workload, report, options.config.copies)
        report.problems += [ended] if (ended := cluster.ended()) else []
    except KeyboardInterrupt:
        report.problems += [each for each in workload.wrong[:PROBLEMS_KEPT] if each not in report.problems]
        raise
    finally:
        watch.close()


def _rounds(options: DrillOptions, fault: Fault, stage: Stage, report: DrillReport) -> None:
    until = stage.workload.now() + 60 * options.minutes
    for number in range(1, options.rounds + 1):
        if stage.workload.now() >= until or (options.minutes < math.inf and stage.workload.is_full):
            return
        try:
            if fault.settled and number > 1:
                stage.await_settled()
            stage.begin(number, has_load=fault.has_load)
            fault.play(stage)
            if fault.has_load:
                stage.await_requests("after the fault")
        except DwsError as error:
            if not stage.round.problems:
                stage.round.problems.append(str(error))
            report.rounds.append(stage.end())
            stage.say(round_text(report.rounds[-1]))
            return
        report.rounds.append(stage.end())
        stage.say(round_text(report.rounds[-1]))
        if stage.workload.wrong or stage.workload.failure:
            return


def _settle(stage: Stage, report: DrillReport) -> None:
    """Nothing is to be copied or dropped any more."""
    try:
        # Where pages are lost already there is no rest to wait for.
        within_s = WITHIN_S if report.passed else 0.0
        stage.await_settled(within_s)
        stage.watch.until(lambda told: not told.garbage, "garbage collection to finish", within_s)
    except NotObserved as error:
        report.problems.append(str(error))


def plain_copy_bytes_s(directory: Path) -> float:
    """How fast this disk takes bytes that are copied and fsynced, as much at a time as a repair does."""
    source, target = directory / "plain.from", directory / "plain.to"
    with source.open("wb") as file:
        for _ in range(_PLAIN_COPY_BYTES // _PLAIN_STEP_BYTES):
            file.write(os.urandom(_PLAIN_STEP_BYTES))
    began = time.monotonic()
    with source.open("rb") as file, target.open("wb", buffering=0) as copy:
        while part := file.read(_PLAIN_STEP_BYTES):
            interrupts.check()
            copy.write(part)
            os.fsync(copy.fileno())
    took_s = time.monotonic() - began
    source.unlink()
    target.unlink()
    return _PLAIN_COPY_BYTES / took_s


def _keep(directory: Path, keep: Path | None, say: Callable[[str], None]) -> None:
    """What a failed drill leaves behind."""
    logs = directory / "logs"
    if keep is not None:
        left_out = shutil.ignore_patterns("*-lock", "LOCK", _KEYS, "browser", "socket")
        shutil.copytree(directory, keep, dirs_exist_ok=True, ignore=left_out)
        say(f"the nodes' directories are kept in {keep}")
    elif logs.is_dir():
        kept = tempfile.mkdtemp(prefix="dws-drill-logs-")
        shutil.copytree(logs, kept, dirs_exist_ok=True)
        say(f"the nodes' logs are kept in {kept}")
