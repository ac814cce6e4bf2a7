"""Temporary cgroups below this process's own, which limit the memory of the commands that join them."""

import errno
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

#: The file of the memory limit, by the controllers of a hierarchy. cgroup v2 lists no controllers.
_MEMORY_LIMITS: Final = {"memory": "memory.limit_in_bytes", "": "memory.max"}
_EMPTY_WITHIN_S: Final = 120.0
_POLL_S: Final = 0.05


@contextmanager
def limited_cgroup(name: str, limit_bytes: int) -> Iterator[Path]:
    """Yield a new cgroup whose processes may use this much memory together. Raises PermissionError."""
    for controllers, file in _MEMORY_LIMITS.items():
        if (parent := own_cgroup(controllers)) and os.access(parent, os.W_OK):
            with child_cgroup(parent, name) as group:
                if (group / file).exists():
                    (group / file).write_text(str(limit_bytes))
                    yield group
                    return
    raise PermissionError(errno.EPERM, "this process cannot create a cgroup with a memory limit")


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
            _remove(Path(directory))


def joining(groups: Iterable[Path]) -> list[str]:
    """Return a prefix that makes a command run in these cgroups."""
    joins = "".join(f"echo $$ > {group}/cgroup.procs && " for group in groups)
    return ["sh", "-c", f'{joins}exec "$@"', "sh"]


def _remove(group: Path) -> None:
    deadline = time.monotonic() + _EMPTY_WITHIN_S
    while group.exists():
        try:
            group.rmdir()
        except OSError:  # a group stays busy for a moment after its last process has exited
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_S)
