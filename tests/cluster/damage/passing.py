"""A seeded drill in which the volumes of running hosts have a fault that passes. It needs root.

    python -P tests/cluster/damage/run.py passing DIRECTORY --seed 7 --rounds 20 --clusters 4

Clients write and read during the fault. Afterwards, and without a command, each acknowledged write must hold,
each file must have its copies, and `dws doctor` must find no problem. The same must be true after a reboot.
A failed round leaves its cluster's logs and volumes in DIRECTORY, and prints the options that repeat it.
"""

import argparse
import shutil
import signal
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.cluster.damage.checks import Checks
from tests.cluster.damage.drill import Stage
from tests.cluster.damage.traffic import Traffic
from tests.cluster.damage.volumes import FILE_SYSTEMS, Volume, missing_requirements
from tests.support.launcher.hosts import Host
from tests.support.waiting import WITHIN_S, until

_SETTINGS = {"garbage_s": 1, "scrub_every_s": 10}
_DURATIONS_S = (1, 1, 2, 3, 5, 10, 20, 30, 60, 120)
_ROUNDS_PER_CLUSTER = 5


class Draw(NamedTuple):
    """A round. A fault that `flaps` comes and goes about once a second. `targets` are counted from 1."""

    number: int
    hosts: int
    targets: list[int]
    fault: str
    duration_s: float
    flaps: bool
    writers: int

    def __str__(self) -> str:
        return (
            f"--first {self.number} --hosts {self.hosts} --host {' '.join(map(str, self.targets))} "
            f"--fault {self.fault} --seconds {self.duration_s:g} --flaps {self.flaps:d} "
            f"--writers {self.writers}"
        )


def draw(number: int, options: argparse.Namespace) -> Draw:
    rng = Random(f"{options.seed} {number}")
    hosts = rng.choice(options.hosts)
    everyone = list(range(1, hosts + 1))
    targets = options.host or rng.choice([everyone, [1], [rng.choice(everyone)]])
    fault, duration_s, flaps = map(rng.choice, (options.fault, options.seconds, options.flaps))
    return Draw(number, hosts, targets, fault, duration_s, bool(flaps), rng.choice(options.writers))


class VolumeStage(Stage):
    """A cluster in which each host has a volume of its own."""

    def __init__(self, directory: Path, hosts: int, file_system: str) -> None:
        super().__init__(directory, hosts=hosts, **_SETTINGS)
        self._file_system = file_system
        self._devices = self._resources.enter_context(ExitStack())  # released after the hosts have ended
        self.volumes: list[Volume] = []

    def new(self) -> Host:
        host = super().new()
        self.volumes.append(Volume(host, self._file_system, self._devices))
        return host


class Round:
    """One fault, from the writes before it until the cluster is whole again."""

    def __init__(self, stage: VolumeStage, drawn: Draw, options: argparse.Namespace) -> None:
        self._stage, self._draw, self._options = stage, drawn, options
        self._rng = Random(f"{options.seed} {drawn.number} round")
        self._hosts = [stage.hosts[it - 1] for it in drawn.targets]
        self._volumes = [stage.volumes[it - 1] for it in drawn.targets]
        self._checks = Checks(stage, stage.contents, options.patience)
        self._traffic = Traffic(stage, stage.contents, self._checks, self._rng)
        self._step = "before the fault"

    def run(self) -> bool:
        """Play the round, print its result, and return True if it passed."""
        began_at, problem = time.monotonic(), ""
        try:
            self._play()
        except Exception as error:  # the other rounds must still run
            problem = f"\n  {self._step}: {type(error).__name__}: {error}\n  kept: {self._stage.directory}"
            (self._stage.directory / "failure.txt").write_text(traceback.format_exc())
        counts = self._traffic.counts
        print(
            f"{'FAILED' if problem else 'held'} in {time.monotonic() - began_at:.0f} s, "
            f"{counts['acknowledged']} of {counts['tried']} writes acknowledged: "
            f"--seed {self._options.seed} {self._draw}{problem}",
            flush=True,
        )
        return not problem

    def _play(self) -> None:
        self._stage.contents.change(self._rng)
        with self._traffic.running(self._draw.writers):
            self._step = f"during the fault that began at {time.strftime('%T')}"
            self._inject()
        self._step = f"after the fault, at {time.strftime('%T')}"
        self._checks.wait_until_healthy()
        self._stage.contents.add_file()
        if self._draw.fault == "reader":
            until(self._frees_readers, "the slots of the killed readers are free", self._options.patience)
        if self._draw.fault in ("writes", "syncs", "full"):
            self._step = f"after a reboot at {time.strftime('%T')}"
            self._reboot()
            self._checks.wait_until_healthy()

    def _inject(self) -> None:
        ends_at, flaps = time.monotonic() + self._draw.duration_s, self._draw.flaps
        while (left_s := ends_at - time.monotonic()) > 0:
            with ExitStack() as faults:
                for volume in self._volumes:
                    volume.cool_content(keeps_tail=self._rng.random() < 0.75)
                    faults.enter_context(volume.fault(self._draw.fault))
                time.sleep(self._rng.random() if flaps else left_s)
                if self._draw.fault == "frozen" and not flaps:
                    self._checks.visit_public_sites()
            if flaps:
                time.sleep(self._rng.random())

    def _frees_readers(self) -> bool:
        self._stage.contents.add_file()
        return not any(it.dead_readers() for it in self._volumes)

    def _reboot(self) -> None:
        for host in self._hosts:
            host.kill()
        for host, volume in zip(self._hosts, self._volumes, strict=True):
            volume.remount()
            host.start(wait=False)


def play_on_one_cluster(options: argparse.Namespace, draws: list[Draw]) -> int:
    """Play rounds that need the same kind of cluster, and return how many failed."""
    waiting, failures = list(draws), 0
    while waiting:
        own = Path(tempfile.mkdtemp(prefix="", dir=options.directory.resolve()))
        with closing(VolumeStage(own, draws[0].hosts, FILE_SYSTEMS[draws[0].fault])) as stage:
            stage.begin()
            has_passed = True
            while waiting and has_passed:  # the next fault must meet a whole cluster
                has_passed = Round(stage, waiting.pop(0), options).run()
        if has_passed:
            shutil.rmtree(own)
        failures += not has_passed
    return failures


def in_clusters(draws: Iterable[Draw]) -> list[list[Draw]]:
    """Divide rounds among clusters. The longest come first, so that all end at about the same time."""
    kinds = defaultdict(list)
    for it in draws:
        kinds[it.hosts, FILE_SYSTEMS[it.fault]].append(it)
    step = _ROUNDS_PER_CLUSTER
    clusters = [kind[at : at + step] for kind in kinds.values() for at in range(0, len(kind), step)]
    return sorted(clusters, key=lambda its: -sum(it.duration_s + WITHIN_S / 3 * it.hosts for it in its))


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--first", type=int, default=1, help="the number of the first round")
    parser.add_argument("--clusters", type=int, default=1, help="how many clusters run at the same time")
    parser.add_argument("--hosts", type=int, nargs="+", choices=(1, 2, 3), default=(1, 2, 3))
    parser.add_argument("--host", type=int, nargs="+", help="the hosts that have the fault, counted from 1")
    parser.add_argument("--fault", nargs="+", choices=FILE_SYSTEMS, default=list(FILE_SYSTEMS))
    parser.add_argument("--seconds", type=float, nargs="+", default=_DURATIONS_S)
    parser.add_argument("--flaps", type=int, nargs="+", choices=(0, 1), default=(0, 0, 1))
    # A write that fails stops the web server, so only rounds without writers show what a running one does.
    parser.add_argument("--writers", type=int, nargs="+", default=(0, 3, 3, 3))
    parser.add_argument("--patience", type=float, default=3 * WITHIN_S, help="seconds that a repair may take")
    options = parser.parse_args(arguments)
    if missing := missing_requirements():
        parser.error(f"this drill needs {', '.join(missing)}")
    return options


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    options.directory.mkdir(parents=True, exist_ok=True)
    clusters = in_clusters(draw(options.first + it, options) for it in range(options.rounds))
    # After Ctrl-C, the pool terminates its workers. A second signal would keep them from unmounting.
    with get_context("fork").Pool(options.clusters, signal.signal, (signal.SIGINT, lambda *_: None)) as pool:
        failures = sum(pool.imap_unordered(partial(play_on_one_cluster, options), clusters))
        pool.close()
        pool.join()
    print(f"{options.rounds - failures} of {options.rounds} rounds held")
    return 1 if failures else 0
