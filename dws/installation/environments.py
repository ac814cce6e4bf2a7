"""The virtual environments of a host, and the atomic switch from one to another.

/opt/dws is always the current environment, and an ordinary one, so pip and venv work on it as usual. Each
environment also has a number, and with it a path that never changes: /opt/dws-environments/NUMBER is a link
to /opt/dws while the environment is current, and is the directory itself before and afterwards. Processes
start through that path, so a switch does not change the files under them.
"""

import ctypes
import os
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from dws.errors import DwsError
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.store_directory import sync_directory

#: The file in which an environment has its number. An unfinished environment lacks it.
NUMBER_FILE: Final = "dws-number"
#: The file in which an environment on trial has the number of the one to return to.
FALLBACK_FILE: Final = "dws-fallback"
REPAIR_SCRIPT: Final = "share/dws/repair"

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2
_LAUNCHER: Final = """\
#!/bin/sh
# Written by dws. With the environment's numbered path, an upgrade does not change the files under a process.
environment={numbered}
[ "$environment" -ef {prefix} ] || environment={prefix}
[ -x "$environment/bin/python" ] && exec "$environment/bin/python" -P -m dws "$@"
echo "dws: error: the Python that dws was installed with is gone. To repair dws, run as root:" {repair} >&2
exit 1
"""


class Environments:
    """The environment at `prefix`, and those beside it. Only one process may change them at a time."""

    def __init__(self, prefix: Path) -> None:
        self.prefix = prefix
        self._real = prefix.resolve()
        self.directory = self._real.with_name(f"{self._real.name}-environments")

    @property
    def current(self) -> Path:
        """The numbered path of the current environment. `settle` must have run."""
        return self.directory / _number_in(self._real / NUMBER_FILE)

    @property
    def fallback(self) -> Path | None:
        """The environment to return to, as long as the current one is on trial."""
        number = _number_in(self._real / FALLBACK_FILE)
        return self.directory / number if number else None

    def settle(self) -> None:
        """Number an environment that an operator has made, and finish a switch that was interrupted."""
        self.directory.mkdir(exist_ok=True)
        if not (self._real / NUMBER_FILE).exists():
            write_atomic(self._real / NUMBER_FILE, self.new_path().name)
        for path in self._others():
            if (number := _number_in(path / NUMBER_FILE)) not in ("", path.name):
                _exchange(path, self.directory / number)
        if not self.current.is_symlink():
            self.current.symlink_to(self._real)
        for path in self._others():
            self._take_own_files(path)

    def _take_own_files(self, environment: Path) -> None:
        """Move what an operator keeps in /opt/dws, such as an app, out of the environment that has left."""
        if not (environment / NUMBER_FILE).exists():
            return
        for entry in environment.iterdir():
            if entry.name != FALLBACK_FILE and not os.path.lexists(self._real / entry.name):
                entry.rename(self._real / entry.name)

    def new_path(self) -> Path:
        return self.directory / str(1 + max((int(it.name) for it in self._numbered()), default=0))

    def finish(self, built: Path) -> None:
        """Make a new environment ready for a switch."""
        own_path = re.compile(re.escape(os.fsencode(self.directory)) + rb"/\d+")
        for file in (built / "pyvenv.cfg", *(built / "bin").iterdir()):
            if file.is_symlink() or not file.is_file() or b"\0" in (old := file.read_bytes()):
                continue
            text = own_path.sub(lambda _: os.fsencode(self.prefix), old)
            text = re.sub(rb"\A(#!%b/bin/python3)\.\d+" % re.escape(os.fsencode(self.prefix)), rb"\1", text)
            if text != old:
                write_atomic(file, text, like=file)
        self.make_launcher(built)
        # pip does not sync its files, and a power cut must not leave an incomplete environment in use.
        os.sync()
        write_atomic(built / NUMBER_FILE, built.name)

    def make_launcher(self, environment: Path) -> None:
        """Replace pip's `dws` command, and bind the environment to its version of Python.

        The link that venv creates follows the system's default Python, which cannot load these packages once
        it has changed.
        """
        for link in (environment / "bin").glob("python*"):
            if link.is_symlink() and link.readlink().is_absolute() and link.readlink() != link.resolve():
                partial = link.with_name(f".{link.name}.new")
                partial.unlink(missing_ok=True)
                partial.symlink_to(link.resolve())
                partial.replace(link)
        paths = {"numbered": environment, "prefix": self.prefix, "repair": self.prefix / REPAIR_SCRIPT}
        text = _LAUNCHER.format_map({name: shlex.quote(str(path)) for name, path in paths.items()}).encode()
        launcher = environment / "bin/dws"
        if not launcher.exists() or launcher.read_bytes() != text:
            write_atomic(launcher, text, mode=0o755)

    def switch(self, environment: Path, *, is_trial: bool = False) -> None:
        """Make a finished environment the current one. A trial lasts until `confirm` or the next switch."""
        if is_trial:
            write_atomic(environment / FALLBACK_FILE, (self.fallback or self.current).name)
        previous = self.current
        _exchange(self._real, environment)
        # Until this second step, the running processes see the new files. So nothing comes in between.
        _exchange(environment, previous)
        self.settle()
        sync_directory(self._real.parent)
        sync_directory(self.directory)

    def confirm(self) -> None:
        (self._real / FALLBACK_FILE).unlink(missing_ok=True)
        sync_directory(self._real)

    def prune(self) -> None:
        """Delete the environments that no process uses. `settle` must have run."""
        unneeded = set(self._numbered()) - {self.current, self.fallback}
        for path in unneeded - _environments_in_use(self.directory) if unneeded else ():
            if path.is_symlink():
                path.unlink()
            else:
                # Without its number, a partly deleted environment is never taken for a whole one.
                (path / NUMBER_FILE).unlink(missing_ok=True)
                shutil.rmtree(path)

    def _numbered(self) -> list[Path]:
        return [path for path in self.directory.iterdir() if path.name.isdecimal()]

    def _others(self) -> list[Path]:
        return [path for path in self._numbered() if not path.is_symlink()]


def _number_in(file: Path) -> str:
    return file.read_text("ascii").strip() if file.exists() else ""


def _environments_in_use(directory: Path) -> set[Path]:
    used = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            program = os.fsdecode((process / "cmdline").read_bytes().partition(b"\0")[0])
            used |= {parent for parent in Path(program).parents if parent.parent == directory}
    return used


def _exchange(first: Path, second: Path) -> None:
    """Swap the names of two directories or links in one step."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE):
        raise DwsError(
            f"cannot exchange {first} and {second}: {os.strerror(ctypes.get_errno())}. Neither may be a mount"
            " point, and their file system must support this, as ext4, XFS and Btrfs do"
        )
