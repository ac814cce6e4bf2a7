"""Keeps the program of a host able to start. Root runs this before each start of dws, and every few minutes.

It rebuilds the environment if its Python is gone, and undoes an upgrade that was interrupted.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final

from dws.errors import DwsError, Refused
from dws.installation import units
from dws.installation.building import new_environment
from dws.installation.environments import REPAIR_SCRIPT, Environments
from dws.installation.packages import installed, site_packages
from dws.installation.sources import Source
from dws.runtime.files.atomic_files import write_atomic

_LOCK: Final = Path("/run/dws-upgrade.lock")
_LOCK_WAIT_S: Final = 15.0
#: Touched after a failed rebuild. Each start of a failing service would otherwise download the packages.
_FAILED: Final = Path("/run/dws-repair.failed")
_RETRY_S: Final = 60.0
_COMMAND: Final = units.PREFIX / REPAIR_SCRIPT
#: The file in which an environment has the `left_out` of its build and of earlier ones.
_LEFT_OUT: Final = "dws-left-out.json"


def only_change(within_s: float = _LOCK_WAIT_S) -> AbstractContextManager[None]:
    """Keep other processes from changing the environments at the same time."""
    return units.locked(_LOCK, "dws is being upgraded or repaired; wait until that has ended", within_s)


def put_into_use(environments: Environments, environment: Path, *, is_trial: bool = False) -> None:
    """Switch to an environment and to its unit files. The running services are not affected."""
    previous = environments.current
    environments.switch(environment, is_trial=is_trial)
    units.install_units(previous)


def has_its_python(environment: Path) -> bool:
    """Return True if the environment's Python starts, and is the version that its packages are for."""
    program = "import sysconfig; print(sysconfig.get_path('purelib'))"
    command: list[str | Path] = [environment / "bin/python", "-I", "-c", program]
    try:
        site = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
        return False
    return Path(site).parent.name == site_packages(environment).parent.name


def _repair(source: Source | None, is_unattended: bool) -> None:
    environments = Environments(units.PREFIX)
    environments.settle()
    has_changed = False
    if fallback := environments.fallback:
        _say("an upgrade was interrupted before it had proven to work; returning to the previous version")
        put_into_use(environments, fallback)
        has_changed = True
    if not has_its_python(environments.current):
        _rebuild(environments, source, is_unattended)
        has_changed = True
    elif source:
        raise Refused("dws needs no repair; to install another version, use `dws upgrade`")
    environments.make_launcher(environments.current)
    # The manual's commands for separate nodes copy only the services.
    if not os.path.lexists(units.UNITS / units.REPAIR_TIMER):
        units.install_units()
        units.systemctl("start", "--no-block", units.REPAIR_TIMER)
    if has_changed:
        # A service that is starting waits for this program, and then finds the new environment.
        units.restart(units.services_in("active"), waits=False)
    elif not is_unattended:
        _say("dws needs no repair")
    if has_changed or not is_unattended:
        _name_left_out(environments.current)
    environments.prune()


def _rebuild(environments: Environments, source: Source | None, is_unattended: bool) -> None:
    if is_unattended and _FAILED.exists() and 0 <= time.time() - _FAILED.stat().st_mtime < _RETRY_S:
        raise DwsError(f"the last attempt has failed less than {_RETRY_S:.0f} s ago")
    _say(f"the Python of {units.PREFIX} is gone; rebuilding it with Python {sys.version.split()[0]}")
    environments.prune()
    try:
        with new_environment(environments, os.path.realpath(sys.executable), source, _say) as built:
            if built.left_out:
                left_out = _left_out(environments.current) | built.left_out
                write_atomic(built.path / _LEFT_OUT, json.dumps(left_out))
            put_into_use(environments, built.path)
    except (DwsError, OSError):
        _FAILED.touch()
        raise
    _say("dws is repaired")


def _left_out(environment: Path) -> dict[str, str]:
    """Return the packages that repairs have left out, and that have not been installed since."""
    recorded = json.loads(file.read_text()) if (file := environment / _LEFT_OUT).exists() else {}
    present = installed(site_packages(environment))
    return {name: text for name, text in recorded.items() if name not in present}


def _name_left_out(environment: Path) -> None:
    if texts := _left_out(environment).values():
        heading = f"these added packages were left out; install them again with {units.PREFIX}/bin/pip:"
        _say("\n  ".join([heading, *texts]))


def _say(text: str) -> None:
    print(text, file=sys.stderr)


def main() -> int:
    parser = argparse.ArgumentParser(str(_COMMAND), description="Repair dws after a change of Python.")
    parser.add_argument("source", nargs="?", metavar="WHEEL_OR_GIT_URL", help="install this version of dws")
    parser.add_argument("--unattended", action="store_true", help="give way to an upgrade, and retry slowly")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this command must run as root; use sudo")
    # The services must be able to read the new files, and must not be able to change them.
    os.umask(0o022)
    with ExitStack() as stack:
        try:
            stack.enter_context(only_change(0.0 if arguments.unattended else _LOCK_WAIT_S))
        except Refused as refusal:
            if arguments.unattended:
                return 0  # the other process may be waiting for the service that waits for this one
            _say(str(refusal))
            return 1
        try:
            _repair(Source.parse(arguments.source) if arguments.source else None, arguments.unattended)
        except (DwsError, OSError) as error:
            _say(f"cannot repair dws: {error}\nFix the cause, and run as root: {_COMMAND}")
            return 1
    return 0
