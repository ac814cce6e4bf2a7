"""The systemd units of dws: installing their files, asking for their state, and restarting them."""

import fcntl
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path
from typing import Final

from dws.errors import Refused
from dws.installation.commands import run
from dws.runtime.files.atomic_files import write_atomic

#: The virtual environment that the systemd units start dws from.
PREFIX: Final = Path("/opt/dws")
_SHARED: Final = "share/dws/systemd"
SHIPPED: Final = PREFIX / _SHARED
UNITS: Final = Path("/etc/systemd/system")
#: The service that runs all nodes of a host.
HOST: Final = "dws"
REPAIR: Final = "dws-repair"
REPAIR_TIMER: Final = f"{REPAIR}.timer"
#: Holds the invocation id of the run of dws.service that leaves its gateway to the next run.
HANDOVER_FILE: Final = Path("/run/dws-handover")

_LOCK_POLL_S: Final = 0.1


@contextmanager
def locked(path: Path, refusal: str, within_s: float = 0.0) -> Iterator[None]:
    """Hold the lock file at `path`. Raise Refused if another process keeps it for more than `within_s`."""
    path.touch(0o600)
    deadline = time.monotonic() + within_s
    with path.open() as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise Refused(refusal) from None
                time.sleep(_LOCK_POLL_S)
        yield


def systemctl(*arguments: str) -> str:
    return run("systemctl", *arguments)


def unit_property(unit: str, name: str) -> str:
    return systemctl("show", "--value", f"--property={name}", unit)


def services_in(*states: str) -> list[str]:
    """Return the services that run dws and are in one of these states, such as `active`."""
    flags = ("--plain", "--no-legend", f"--state={','.join(states)}")
    listed = systemctl("list-units", *flags, f"{HOST}.service", f"{HOST}-*.service")
    return sorted({line.split()[0].removesuffix(".service") for line in listed.splitlines()} - {REPAIR})


def install_units(previous: Path | None = None) -> None:
    """Install the missing unit files, and replace those that the environment `previous` has shipped.

    Files that an operator has edited stay, and so do aliases and masks.
    """
    for shipped in _shipped_units(PREFIX):
        installed = UNITS / shipped.name
        is_unedited = previous is not None and _is_same(installed, previous / _SHARED / shipped.name)
        if is_unedited or not os.path.lexists(installed):
            write_atomic(installed, shipped.read_bytes(), mode=0o644)
    systemctl("daemon-reload")


def edits_in_conflict(environment: Path) -> list[Path]:
    """Return the installed unit files that an operator has edited, and that `environment` changes too."""
    return [
        installed
        for new in _shipped_units(environment)
        if (installed := UNITS / new.name).is_file() and not installed.is_symlink()
        if not any(_is_same(*pair) for pair in combinations((installed, SHIPPED / new.name, new), 2))
    ]


def _shipped_units(environment: Path) -> list[Path]:
    return sorted(it for it in (environment / _SHARED).glob("*") if it.suffix in (".service", ".timer"))


def _is_same(first: Path, second: Path) -> bool:
    are_files = all(it.is_file() and not it.is_symlink() for it in (first, second))
    return are_files and first.read_bytes() == second.read_bytes()


def restart(services: Sequence[str], *, waits: bool = True) -> None:
    """Restart services. The gateway of dws.service keeps serving until its successor is ready."""
    if HOST in services:
        write_atomic(HANDOVER_FILE, unit_property(HOST, "InvocationID"), mode=0o644)
    if services:
        systemctl("restart", *(() if waits else ("--no-block",)), *services)
