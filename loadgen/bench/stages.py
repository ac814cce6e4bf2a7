"""One round of the benchmark, which consists of stages.

Each stage starts its own servers with fresh data, and stops them before the next stage begins.
"""

import os
import shutil
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from dws.errors import DwsError
from loadgen.bench.driving import DriverFailed
from loadgen.bench.peers import Missing
from loadgen.bench.run import Run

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
