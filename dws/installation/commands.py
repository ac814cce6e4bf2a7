"""Running the system's commands, such as systemctl and pip."""

import subprocess
from pathlib import Path
from typing import Final

from dws.errors import DwsError

_ERROR_LINES: Final = 12


def run(*command: str | Path, name: str = "") -> str:
    """Return a command's output, or raise DwsError with the last lines that it has printed.

    Args:
        name: What the error calls the command, if its arguments are long or may contain a password.
    """
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
    )
    if done.returncode:
        # pip explains a conflict between versions on its standard output.
        lines = [it for it in (*done.stdout.splitlines(), *done.stderr.splitlines()) if it.strip()]
        said = "\n  ".join(lines[-_ERROR_LINES:])
        name = name or " ".join(map(str, command))
        raise DwsError(f"`{name}` exited with status {done.returncode}: {said}")
    return done.stdout.strip()
