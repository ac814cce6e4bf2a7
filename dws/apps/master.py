"""Starts, monitors and restarts an app's worker processes on one host.

Each worker is a separate cluster node, so requests are balanced across the workers by load, and a crash
affects only that worker's requests. A crashed worker is restarted with increasing backoff.
"""

import logging
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from dws.apps.node import AppNodeSettings
from dws.errors import ConfigError
from dws.runtime.prefork import WorkerSlot, supervise_slots
from dws.runtime.processes import child_command
from patterns.zeromq import interrupts
from patterns.zeromq.installation import install_command

_log = logging.getLogger("dws.app")


def run_master(node: AppNodeSettings, workers: int, reload: Path | None) -> int:
    """Run workers until a stop signal, and return the exit code, which is nonzero if the app fails to load.
    If `reload` is set, a change to a Python file under that directory restarts all workers."""
    has_changed = _changes(reload) if reload is not None else lambda: False
    ports = [node.port and node.port + number for number in range(workers)]
    # A Python app may be in the working directory.
    commands = [child_command("app-worker", replace(node, port=port), safe_path=False) for port in ports]
    slots = [WorkerSlot(command, "an app worker", _log) for command in commands]
    with supervise_slots(slots) as poll:
        while not interrupts.is_noted():
            if has_changed():
                _log.info("the app's source files changed: restarting its workers")
                for slot in slots:
                    slot.replace()
            if (code := poll()) and reload is None:
                return code
    return 0


def _changes(directory: Path) -> Callable[[], bool]:
    try:
        import watchfiles
    except ImportError:
        raise ConfigError(f"--reload needs watchfiles; run: {install_command(['watchfiles'])}") from None
    found = watchfiles.watch(
        directory, watch_filter=watchfiles.PythonFilter(), rust_timeout=1, yield_on_timeout=True, debounce=50,
        step=10, raise_interrupt=False,
    )  # fmt: skip
    return lambda: bool(next(found))
