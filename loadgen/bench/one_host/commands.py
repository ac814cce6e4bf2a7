"""The duration and the peak memory of a command."""

import os
import time
from collections.abc import Mapping, Sequence

from dws.protocol.limits import KIB
from loadgen.bench.peers import find, output_of
from loadgen.bench.run import Run


def time_command(run: Run, command: Sequence[str], environment: Mapping[str, str]) -> tuple[float, str]:
    """Run a command, and return its duration in seconds and its standard output."""
    os.sync()
    with run.watched():
        began = time.monotonic()
        printed = output_of(command, environment)
        return time.monotonic() - began, printed


def measure_command(run: Run, command: Sequence[str], environment: Mapping[str, str]) -> tuple[float, float]:
    """Run a command, and return its duration in seconds and its peak resident memory in MB."""
    memory_file = run.directory / "memory"
    gnu_time = [find("time", "Debian package time"), "--format=%M", f"--output={memory_file}"]
    elapsed_s, _ = time_command(run, [*gnu_time, *command], environment)
    return elapsed_s, int(memory_file.read_text("ascii")) * KIB / 1e6
