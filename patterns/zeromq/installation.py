"""Tells the user of a program how to install a missing package. This needs only the standard library."""

import importlib.util
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager


@contextmanager
def reporting_missing_packages(
    program: str, requirements: Callable[[], Sequence[str]] = lambda: ["pyzmq"]
) -> Iterator[None]:
    """If a package is missing, exit with one line that has the command to install `requirements()`."""
    try:
        yield
    except ModuleNotFoundError as error:
        if not is_missing_package(error):
            raise
        command = install_command(requirements())
        sys.exit(f"{program}: error: the Python package {error.name!r} is missing; run: {command}")


def is_missing_package(error: BaseException) -> bool:
    """Return True for the failed import of a top-level package that is not in the standard library."""
    name = error.name if isinstance(error, ModuleNotFoundError) else None
    return name is not None and "." not in name and name not in sys.stdlib_module_names


def install_command(requirements: Sequence[str]) -> str:
    """Return a shell command that installs packages for this interpreter, with the tool that manages it."""
    # Every program imports this module at its start, but few call this function.
    import shutil
    import sysconfig

    python, wanted = _quoted([sys.executable]), _quoted(requirements)
    if os.path.exists(os.path.join(sys.prefix, "pipx_metadata.json")):
        return f"pipx runpip {_quoted([os.path.basename(sys.prefix)])} install {wanted}"
    marker = os.path.join(sysconfig.get_path("stdlib"), "EXTERNALLY-MANAGED")
    if sys.prefix == sys.base_prefix and os.path.exists(marker):
        # No installer may change this interpreter's own packages (PEP 668).
        return f"{python} -m venv .venv && . .venv/bin/activate && pip install {wanted}"
    if importlib.util.find_spec("pip"):
        return f"{python} -m pip install {wanted}"
    if shutil.which("uv"):
        return f"uv pip install --python {python} {wanted}"
    return f"{python} -m ensurepip && {python} -m pip install {wanted}"


def _quoted(words: Sequence[str]) -> str:
    import shlex

    if os.name == "posix":
        return shlex.join(words)
    return " ".join(f'"{word}"' if set(word) & set(" <>;&") else word for word in words)
