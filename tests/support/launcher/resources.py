"""Slow lines, small disks and memory limits. A test is skipped where it may not set such a limit."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from loadgen.drill.cgroups import limited_cgroup
from loadgen.drill.disks import SmallDisk
from loadgen.drill.relay import Relay


@contextmanager
def slow_line(url: str, bytes_s: float, round_trip_s: float = 0.0) -> Iterator[str]:
    """Yield a URL that leads to `url` over a line with this rate, which all its connections share."""
    with adjustable_line(url, bytes_s) as (slow_url, line):
        line.delay(round_trip_s / 2)
        yield slow_url


@contextmanager
def adjustable_line(url: str, bytes_s: float) -> Iterator[tuple[str, Relay]]:
    """Yield a URL as `slow_line` does, and the relay with which a test can change or cut the line."""
    parts = urlsplit(url)
    with Relay() as relay:
        host, port = relay.listen(("127.0.0.1", 0), (parts.hostname, parts.port))
        relay.slow(bytes_s)
        yield parts._replace(netloc=f"{host}:{port}").geturl(), relay


def small_disk(directory: Path, size_bytes: int) -> closing[SmallDisk]:
    try:
        return closing(SmallDisk(directory, size_bytes))
    except PermissionError as error:
        pytest.skip(error.strerror)


@contextmanager
def memory_limit(name: str, limit_bytes: int) -> Iterator[Path]:
    """Yield a new cgroup whose processes may use this much memory together."""
    with ExitStack() as stack:
        try:
            group = stack.enter_context(limited_cgroup(name, limit_bytes))
        except PermissionError as error:
            pytest.skip(error.strerror)
        yield group


def peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process since its exec, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text("ascii").splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), 0)
