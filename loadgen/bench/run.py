"""A run of the bench: what every stage is given, and what they add to.

A round consists of stages. Each stage starts its own servers with fresh data, and stops them before the next
stage begins.
"""

import os
import platform
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, TypeVar

import psutil
from msgspec import Struct

from dws.errors import DwsError
from dws.protocol.limits import GIB, KIB, MIB
from loadgen.bench.figures import BUSY_SHARE, Machine, Result, Series
from loadgen.bench.peers import DriverFailed, Missing, find, output_of
from loadgen.bench.quiet import Looks
from loadgen.bench.text import figure_text
from patterns.zeromq import interrupts

_QUIET_S: Final = 1.0
#: Who is named when the machine is busy.
_TOLD: Final = 3

Say = Callable[[str], None]
_T = TypeVar("_T")


class Sizes(Struct, frozen=True, kw_only=True):
    """How much of everything."""

    pages: int = 10_000
    page_bytes: int = 4 * KIB
    large_bytes: int = GIB
    disk_pages: int = 20_000
    """More than an HTTP process holds in memory."""
    weed_files: int = 1_500
    """A second, in the first round; then what it did in the round before."""
    listed_objects: int = 100_000
    many_files: int = 2_000_000
    photos: int = 250
    restored_bytes: int = 800_000_000


SMALL: Final = Sizes(
    pages=1_000,
    large_bytes=32 * MIB,
    disk_pages=2_000,
    weed_files=500,
    listed_objects=2_000,
    many_files=10_000,
    photos=4,
    restored_bytes=12_000_000,
)


class Run:
    def __init__(
        self, result: Result, keys: Sequence[str], directory: Path, sizes: Sizes, say: Say,
        site: Path | None = None,
    ) -> None:  # fmt: skip
        self.site = site
        self.result = result
        self.keys = set(keys)
        self.directory = directory
        self.sizes = sizes
        self.say = say
        self.seconds = result.seconds
        self.turns = range(max(1, round(result.seconds)))
        """Each side of a comparison gets one turn for each second of `--seconds`."""
        self.warm_s = min(0.5, result.seconds / 4)
        self.round = 0
        self._series = {one.key: one for one in result.series}
        self._looks = Looks()
        self._others_s = self._measured_s = 0.0
        self._busiest: dict[str, float] = {}

    def wants(self, *keys: str) -> bool:
        return not self.keys.isdisjoint(keys)

    def in_turn(self, sides: Sequence[_T], turn: int = 0) -> Sequence[_T]:
        """Return the sides of a comparison in an order that is reversed with each round and each turn."""
        return sides[:: -1 if (self.round + turn) % 2 else 1]

    # -- measuring -----------------------------------------------------------------------------

    def note(self, key: str, value: float, bad: int = 0, problem: str = "") -> None:
        """Record this round's figure of a key, if it is wanted. `problem` describes `bad` failed requests."""
        if series := self._series.get(key):
            series.rates.append(value)
            series.bad += bad
            series.problem = series.problem or problem
            self.say(f"  {key:<24} {figure_text(value, series.unit)}")

    def time_command(self, command: Sequence[str], environment: Mapping[str, str]) -> tuple[float, str]:
        """Run a command, and return its duration in seconds and its standard output."""
        os.sync()
        with self.watched():
            began = time.monotonic()
            printed = output_of(command, environment)
            return time.monotonic() - began, printed

    def measure_command(self, command: Sequence[str], environment: Mapping[str, str]) -> tuple[float, float]:
        """Run a command, and return its duration in seconds and its peak resident memory in MB."""
        memory_file = self.directory / "memory"
        gnu_time = [find("time", "Debian package time"), "--format=%M", f"--output={memory_file}"]
        elapsed_s, _ = self.time_command([*gnu_time, *command], environment)
        return elapsed_s, int(memory_file.read_text("ascii")) * KIB / 1e6

    def lacks(self, keys: Sequence[str], why: str) -> None:
        """These cannot be measured here. Named once in the result."""
        found: list[Series] = [self._series[key] for key in keys if key in self._series]
        if found and why not in self.result.missing:
            self.result.missing.append(why)
            self.say(f"  missing: {why}")
        for one in found:
            one.problem = one.problem or f"missing: {why}"

    # -- who else is here --------------------------------------------------------------------

    @contextmanager
    def watched(self) -> Iterator[None]:
        """What others use meanwhile counts against this round."""
        began_s = time.monotonic()
        self._looks.begin()
        try:
            yield
        finally:
            elapsed_s, found = time.monotonic() - began_s, self._looks.end()
            self._measured_s += elapsed_s
            self._others_s += found.share * elapsed_s
            for name, cores in found.busiest:
                self._busiest[name] = self._busiest.get(name, 0.0) + cores * elapsed_s

    def begin_round(self, number: int) -> None:
        """Look for a moment at the machine at rest."""
        self.round = number
        self._looks.begin()
        interrupts.sleep(_QUIET_S)
        found = self._looks.end()
        self.result.machine.foreign.append(found.share)
        self._remember(dict(found.busiest), found.share)
        self._others_s = self._measured_s = 0.0
        self._busiest.clear()

    def end_round(self) -> None:
        share = self._others_s / self._measured_s if self._measured_s else 0.0
        self.result.machine.foreign_during.append(share)
        self._remember(self._busiest, share)
        self.result.rounds = self.round

    def _remember(self, busiest: dict[str, float], share: float) -> None:
        machine = self.result.machine
        if share > BUSY_SHARE:
            self.say(f"  (other processes are using {share:.0%} of the CPU)")
            names = sorted(busiest, key=lambda name: -busiest[name])[:_TOLD]
            machine.busiest = list(dict.fromkeys([*machine.busiest, *names]))[:_TOLD]


def make_machine(directory: Path) -> Machine:
    return Machine(
        cores=os.cpu_count() or 1,
        processor=_processor(),
        system=f"{platform.system()} {platform.release()}, Python {platform.python_version()}",
        load_before=os.getloadavg()[0],
        storage=_storage(directory),
    )


def _storage(directory: Path) -> str:
    """The kind of file system: on tmpfs an fsync costs nothing, and who reads the figures must know."""
    place = directory.resolve()
    mounts = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}
    return next(
        (mounts[each] for each in (place, *place.parents) if each in mounts), "an unknown file system"
    )


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text("utf-8").splitlines()
    except OSError:
        lines = []
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return models[0] if models else platform.machine()


#: Of each stage the keys, and what measures them in a directory.
Stages = Sequence[tuple[Collection[str], Callable[[Run, Path], None]]]


def measure_round(run: Run, stages: Stages) -> None:
    """Every stage once; what is missing is named, and the others are measured."""
    for keys, stage in stages:
        wanted = [key for key in keys if key in run.keys]
        if not wanted:
            continue
        place = run.directory / "stage"
        place.mkdir()
        try:
            stage(run, place)
        except (Missing, DwsError, DriverFailed) as error:
            run.lacks(wanted, str(error))
        finally:
            shutil.rmtree(place, ignore_errors=True)
            # Flush this stage's writes, so that they do not slow down the next stage.
            os.sync()
