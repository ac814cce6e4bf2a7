"""Lookups, listings and writes on a host with many files, against a host of another dws release.

The hosts take short turns. Both get one request at a time from this release's client.
"""

import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean
from typing import Final

import dws
from loadgen.bench import table
from loadgen.bench.comparison import in_turn
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import DwsHost
from loadgen.bench.one_host.small_files import BUCKET, ORDERED_FOLDER, TIMEOUT_S, ordered_name, store
from loadgen.bench.peers import Missing
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages
from patterns.zeromq import interrupts

_TURNS: Final = 6
_LISTED_FILES: Final = 1_000


class _Caller:
    """Fills a host, and then makes requests. Each method returns the number of names that it handled."""

    def __init__(self, client: dws.Client, count: int) -> None:
        self._client, self._count = client, count
        self._names = [ordered_name(number) for number in range(count)]
        self._random = Random(1)
        client.create_bucket(BUCKET)
        store(client, ordered_name, range(count))

    def look_up(self, count: int) -> int:
        if not all(self._client.stat(self._random.sample(self._names, count))):
            raise DriverFailed("a lookup did not find a stored file")
        return count

    def list_files(self) -> int:
        first = self._random.randrange(1, len(self._names) - _LISTED_FILES)
        listing = self._client.listing(ORDERED_FOLDER, after=self._names[first - 1], limit=_LISTED_FILES)
        names = [record.name for record in listing.records]
        if not names or names != self._names[first : first + len(names)]:
            raise DriverFailed("a listing differs from the stored files")
        return len(names)

    def list_folders(self) -> int:
        return len(self._client.listing(ORDERED_FOLDER, delimiter="/").folders)

    def write(self, count: int) -> int:
        store(self._client, ordered_name, range(self._count, self._count + count))
        self._count += count
        return count


#: Writes come last, so that both hosts have the same files for the other tasks.
_TASKS: Final[dict[str, Callable[[_Caller], int]]] = {
    "stat-1": partial(_Caller.look_up, count=1),
    "stat-100": partial(_Caller.look_up, count=100),
    "list": _Caller.list_files,
    "folders": _Caller.list_folders,
    "put-1": partial(_Caller.write, count=1),
    "put-100": partial(_Caller.write, count=100),
}


def _names_per_s(request: Callable[[], int], duration_s: float) -> float:
    began, names = time.monotonic(), 0
    while (elapsed_s := time.monotonic() - began) < duration_s:
        interrupts.check()
        names += request()
    return names / elapsed_s


def measure_catalog_speed(run: Run, directory: Path) -> None:
    if run.baseline is None:
        raise Missing("the source tree of another dws release (--baseline)")
    run.say(f"lookups, listings and writes with {run.sizes.listed_objects:,} files")
    with ExitStack() as stack:
        callers = {}
        for side, source in in_turn(run, [("catalog", None), ("baseline", run.baseline)]):
            host = stack.enter_context(DwsHost(run, directory / side, source=source))
            callers[side] = _Caller(stack.enter_context(host.client(TIMEOUT_S)), run.sizes.listed_objects)
        os.sync()
        turn_s = run.seconds / _TURNS
        for task, request in _TASKS.items():
            rates: dict[str, list[float]] = {side: [] for side in callers if run.wants(f"{side}-{task}")}
            with run.watched():
                for turn in range(_TURNS):
                    for side in in_turn(run, list(rates), turn):
                        rates[side].append(_names_per_s(partial(request, callers[side]), turn_s))
            for side, own in rates.items():
                run.note(f"{side}-{task}", mean(own))


CATALOG_SPEED_STAGES: Final[Stages] = ((tuple(table.CATALOG_SPEED), measure_catalog_speed),)
