"""Slow lines, small disks and memory limits. A test is skipped where it may not set such a limit."""

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from loadgen.drill.disks import SmallDisk
from loadgen.drill.proxy import TcpProxy
from tests.waiting import until

#: The file of the memory limit, by the controllers of a hierarchy. cgroup v2 lists no controllers.
_MEMORY_LIMITS = {"memory": "memory.limit_in_bytes", "": "memory.max"}


@contextmanager
def slow_line(url: str, bytes_s: float, round_trip_s: float = 0.0) -> Iterator[str]:
    """Yield a URL that leads to `url` over a line with this rate, which all its connections share."""
    with adjustable_line(url, bytes_s) as (slow_url, line):
        line.delay(round_trip_s / 2)
        yield slow_url


@contextmanager
def adjustable_line(url: str, bytes_s: float) -> Iterator[tuple[str, TcpProxy]]:
    """Yield a URL as `slow_line` does, and the proxy with which a test can change or cut the line."""
    parts = urlsplit(url)
    with TcpProxy((parts.hostname, parts.port)) as proxy:
        proxy.slow(bytes_s)
        yield parts._replace(netloc=f"{proxy.host}:{proxy.port}").geturl(), proxy


def small_disk(directory: Path, size_bytes: int) -> closing[SmallDisk]:
    try:
        return closing(SmallDisk(directory, size_bytes))
    except PermissionError as error:
        pytest.skip(error.strerror)


@contextmanager
def memory_limit(name: str, limit_bytes: int) -> Iterator[Path]:
    """Yield a new cgroup whose processes may use this much memory together."""
    for controllers, file in _MEMORY_LIMITS.items():
        if (parent := own_cgroup(controllers)) and os.access(parent, os.W_OK):
            with child_cgroup(parent, name) as group:
                if (group / file).exists():
                    (group / file).write_text(str(limit_bytes))
                    yield group
                    return
    pytest.skip("this process cannot create a cgroup with a memory limit")


def out_of_memory_kills(group: Path) -> int:
    """Return the number of processes that the kernel has killed in a cgroup for lack of memory."""
    [file] = filter(Path.exists, (group / "memory.events", group / "memory.oom_control"))
    return int(dict(map(str.split, file.read_text().splitlines()))["oom_kill"])


def own_cgroup(controllers: str) -> Path | None:
    """Return this process's cgroup in the hierarchy that /proc/self/cgroup lists with these controllers."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    for place in [controllers.removeprefix("name=")] if controllers else ["unified", ""]:
        mount = Path("/sys/fs/cgroup") / place
        if controllers in paths and (mount / "cgroup.procs").exists():
            return mount / paths[controllers].lstrip("/")
    return None


@contextmanager
def child_cgroup(parent: Path, name: str) -> Iterator[Path]:
    group = parent / f"dws-test-{os.getpid()}-{name}"
    group.mkdir()
    try:
        yield group
    finally:
        for directory, _, _ in os.walk(group, topdown=False):
            until(partial(_try_to_remove, Path(directory)), f"{directory} is empty")


def joining(groups: Iterable[Path]) -> list[str]:
    """Return a prefix that makes a command run in these cgroups."""
    joins = "".join(f"echo $$ > {group}/cgroup.procs && " for group in groups)
    return ["sh", "-c", f'{joins}exec "$@"', "sh"]


def _try_to_remove(group: Path) -> bool:
    try:
        group.rmdir()
    except OSError:  # a group stays busy for a moment after its last process has exited
        return not group.exists()
    return True


def peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process since its exec, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text("ascii").splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), 0)
