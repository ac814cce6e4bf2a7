"""The changes that `dws setup` makes to the operating system: a user, files and systemd services."""

import os
import pwd
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from dws.cli import output
from dws.errors import ConfigError, DwsError
from dws.installation.commands import run
from dws.installation.units import PREFIX, SHIPPED, UNITS, install_units, locked, unit_property
from dws.primitives.pasted import checked_text
from dws.runtime.files import owners
from dws.runtime.files.atomic_files import write_atomic

USER: Final = owners.SERVICE_USER

_COMMAND: Final = Path("/usr/local/bin/dws")
#: This directory exists only if systemd is the init system; see sd_booted(3).
_SYSTEMD_RUNS: Final = Path("/run/systemd/system")
_LOCK: Final = Path("/run/dws-setup.lock")
_LOG_LINES: Final = 10


def check_host(command: str = "setup") -> None:
    """Raise an error if a command that installs the services cannot run on this host."""
    if os.geteuid() != 0:
        raise DwsError(f"dws {command} must run as root, because it installs systemd services; use sudo")
    if not _SYSTEMD_RUNS.is_dir():
        remedy = "use `dws host run`" if command == "setup" else "use pip, or a new container image,"
        raise DwsError(f"dws {command} needs systemd, which is not running here; {remedy} instead")
    if Path(sys.prefix).resolve() != PREFIX.resolve() or not SHIPPED.is_dir():
        raise ConfigError(
            f"the systemd services run {PREFIX}/bin/dws, but this dws is in {sys.prefix} or is an editable"
            f" install. Create a virtual environment in {PREFIX}, install dws there, and run its"
            f" `dws {command}`"
        )
    if not all(path.stat().st_mode & os.X_OK for path in (PREFIX, PREFIX / "bin/dws", SHIPPED)):
        raise DwsError(f"the user {USER} cannot run {PREFIX}/bin/dws; run: chmod -R a+rX {PREFIX}")


def only_setup() -> AbstractContextManager[None]:
    """Keep a second `dws setup`, or an upgrade, from running at the same time."""
    return locked(_LOCK, "another `dws setup` or `dws upgrade` is running here; wait until it has ended")


def install() -> None:
    """Create the user, the systemd units and the `dws` command, as far as they are missing."""
    run("systemd-sysusers", str(SHIPPED / "dws.sysusers"))
    install_units()
    if not os.path.lexists(_COMMAND):
        _COMMAND.parent.mkdir(parents=True, exist_ok=True)
        _COMMAND.symlink_to(PREFIX / "bin/dws")


def read(path: Path) -> str:
    """Return a file's text, or "" if the file does not exist."""
    try:
        return checked_text(owners.read_file(path), path) if path.exists() else ""
    except ValueError as error:
        raise ConfigError(str(error)) from None


def update(path: Path, text: str) -> None:
    """Write a file atomically and tell the user, unless the file has this text.

    An existing file keeps its owner and mode, and a new one is readable by all.
    """
    if text == read(path):
        return
    path.parent.mkdir(exist_ok=True)
    write_atomic(path, text, mode=path.stat().st_mode & 0o777 if path.exists() else 0o644, keep_owner=True)
    output.say(f"wrote {path}")


def link(path: Path, target: Path) -> None:
    """Atomically make `path` a symbolic link to `target`."""
    partial = path.with_name(f"{path.name}.new")
    partial.unlink(missing_ok=True)
    partial.symlink_to(target)
    partial.replace(path)


def give_directory(path: Path) -> None:
    """Make the services' user the owner of a directory and of its entries."""
    user = pwd.getpwnam(USER)
    owners.give_directory(path, user.pw_uid, user.pw_gid)


def let_services_enter(directory: Path) -> None:
    if USER not in (directory.owner(), directory.group()):
        directory.chmod(directory.stat().st_mode | 0o111)


def enabled_units() -> list[str]:
    """Return the services of single nodes that start at boot, such as `dws-webserver@web-1`."""
    return sorted(path.stem for path in (UNITS / "multi-user.target.wants").glob("dws-*.service"))


def is_active(unit: str) -> bool:
    return unit_property(unit, "ActiveState") == "active"


def has_exited(unit: str) -> bool:
    """Return True if the service's process has ended, even if systemd is about to restart it."""
    return unit_property(unit, "SubState") in ("auto-restart", "failed", "dead")


def log_tail(unit: str) -> str:
    """Return the last lines of a unit's log, indented for an error message."""
    lines = run("journalctl", "--quiet", "--output=cat", f"--lines={_LOG_LINES}", f"--unit={unit}")
    return "\n".join(f"  {line}" for line in lines.splitlines())
