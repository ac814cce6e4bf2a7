"""The `dws` command line: it parses flags and settings, calls the client, and prints the results.

Data goes to stdout; logs, progress and errors go to stderr. A command's module is imported only when that
command is named, so `dws --help` loads no socket library. `dws --version`, which other programs often call
first, does not even load click.
"""

import atexit
import gc
import os
import sys
import threading
from collections.abc import Sequence
from typing import NoReturn

import dws
from dws.runtime import collector
from patterns.zeromq import interrupts
from patterns.zeromq.installation import reporting_missing_packages


def requirements() -> list[str]:
    """Return the arguments with which `pip install` completes this installation.

    They never name dws, which is on no index.
    """
    root = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    if os.path.exists(os.path.join(root, "pyproject.toml")):
        return ["-e", root if sys.platform == "linux" else f"{root}[http]"]
    import importlib.metadata  # loaded on demand, to save memory in every node

    markers = {"", f'sys_platform == "{sys.platform}"'}
    if sys.platform != "linux":
        markers.add('sys_platform != "linux" and extra == "http"')
    parts = (it.partition(";") for it in importlib.metadata.requires("dws-cluster") or ())
    return [package for package, _, marker in parts if marker.strip() in markers]


@reporting_missing_packages("dws", requirements)
def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run `dws` with `argv`, or with `sys.argv` if it is None, and exit with a code from exits.py."""
    if argv is None:
        interrupts.begin("dws: interrupted")
        collector.postpone()
    if handle_version_flag("dws", sys.argv[1:] if argv is None else argv):
        sys.exit(0)
    from dws.cli.program import program

    try:
        program.main(args=None if argv is None else list(argv))
    except SystemExit as end:
        if argv is None and end.code == interrupts.INTERRUPTED:
            interrupts.leave(interrupts.INTERRUPTED)
        # Skip the interpreter's last garbage collection, which takes a fifth of a short command's time.
        if argv is None and _needs_no_finalizers(end):
            gc.freeze()
        raise


def run_process() -> NoReturn:
    """Run `main` as the whole process. Unlike `main`, this may exit without raising SystemExit."""
    try:
        main()
    except SystemExit as end:
        is_last_thread = all(it.daemon or it is threading.current_thread() for it in threading.enumerate())
        if is_last_thread and _needs_no_finalizers(end):
            # The interpreter would free each object, which the operating system does faster.
            atexit._run_exitfuncs()  # noqa: SLF001
            interrupts.exit_at_once(0)
        raise


def _needs_no_finalizers(end: SystemExit) -> bool:
    """Return False after a failed command, and after `dws serve`, which may have loaded an app."""
    return not end.code and "serve" not in sys.argv


def handle_version_flag(program: str, argv: Sequence[str]) -> bool:
    """Print the version and return True if `--version` is the only argument. This avoids importing click."""
    if list(argv) != ["--version"]:
        return False
    try:
        print(f"{program}, version {dws.__version__}", flush=True)
    except OSError:
        return False  # closed pipe or full disk: leave it to the normal error handling
    return True
