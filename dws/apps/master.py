"""An app's processes on one machine, started, watched, and replaced.

What lives here: their command, and when they are replaced. What must not: what runs in them (worker.py),
and how they are kept running (dws/nodes/worker_slots.py).

Each is its own node of the cluster, so requests are spread over all of them by their load, and one that dies
takes only its own along. It is started again after a pause that grows if it dies again and again.
"""

import logging
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from dws.apps.node import AppNodeSettings
from dws.errors import ConfigError
from dws.nodes.child_command import child_command
from dws.nodes.worker_slots import WorkerSlot, kept
from patterns.zeromq import interrupts

_log = logging.getLogger("dws.app")


def run_master(node: AppNodeSettings, workers: int, reload: Path | None) -> int:
    """Run until told to stop. node: of each process. reload: below this directory a change of a Python file
    replaces them all. Returns the exit code; not 0 if the app cannot be loaded."""
    has_changed = _changes(reload) if reload is not None else lambda: False
    ports = [node.port and node.port + number for number in range(workers)]
    # The app may be in the working directory.
    commands = [child_command("app-worker", replace(node, port=port), safe_path=False) for port in ports]
    slots = [WorkerSlot(command, "a process of the app", _log) for command in commands]
    with kept(slots) as look:
        while not interrupts.is_noted():
            if has_changed():
                _log.info("the app has changed: its processes are replaced")
                for slot in slots:
                    slot.replace()
            if (code := look()) and reload is None:
                return code
    return 0


def _changes(directory: Path) -> Callable[[], bool]:
    try:
        import watchfiles
    except ImportError:
        raise ConfigError("--reload needs watchfiles: pip install watchfiles") from None
    found = watchfiles.watch(
        directory, watch_filter=watchfiles.PythonFilter(), rust_timeout=1, yield_on_timeout=True, debounce=50,
        step=10, raise_interrupt=False,
    )  # fmt: skip
    return lambda: bool(next(found))
