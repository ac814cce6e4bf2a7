"""An app's processes on one machine, started, watched, and replaced.

What lives here: `Master`, which keeps as many processes running as were asked for. What must not: what runs
in them (worker.py).

Each is its own node of the cluster, so requests are spread over all of them by their load, and one that dies
takes only its own along. It is started again after a pause that grows if it dies again and again.
"""

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from dws.apps.node import AppNodeSettings
from dws.errors import ConfigError
from dws.nodes.processes import Backoff, again_text, node_environment
from patterns.zeromq import interrupts

_log = logging.getLogger("dws.app")

_LOOK_EVERY_S: Final = 0.1
#: How long one that was replaced or told to stop may go on with its requests, and a little.
_STOP_S: Final = 35.0
#: What a wrong command ends with, and so what a process ends with whose app cannot be loaded.
_USAGE: Final = 2


class _Process:
    """One slot, and the process that has it now. port: 0: a free one."""

    def __init__(self, command: Sequence[str], port: int) -> None:
        self._command = [*command, "--port", str(port)]
        self._backoff = Backoff(0.5, 30.0)
        self._start_at = 0.0
        self._started_at = 0.0
        self._starts = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline = -1
        self._old: list[tuple[subprocess.Popen[bytes], int]] = []
        """Those that still answer what they had."""

    def start(self) -> None:
        read, self._lifeline = os.pipe()
        try:
            self._process = subprocess.Popen(
                [*self._command, "--lifeline", str(read)],
                stdin=subprocess.DEVNULL,
                pass_fds=[read],
                # Ctrl-C on a terminal reaches the master, which stops it in turn.
                start_new_session=True,
                env=node_environment() | {"PYTHONUNBUFFERED": "1"},
            )
        finally:
            os.close(read)
        self._started_at = time.monotonic()
        self._starts += 1

    def look(self, now: float) -> int | None:
        """Start it again if it has ended. The exit code if the first one could not load the app: later ones
        may have found a file that somebody was writing."""
        for old in list(self._old):
            if old[0].poll() is not None:
                self._old.remove(old)
                os.close(old[1])
        if self._process is None:
            if now >= self._start_at:
                self.start()
            return None
        code = self._process.poll()
        if code is None:
            return None
        self._process = None
        os.close(self._lifeline)
        if code == _USAGE and self._starts == 1:
            return code
        pause_s = self._backoff.after(now - self._started_at)
        self._start_at = now + pause_s
        _log.error("a process of the app ended with %d; %s", code, again_text(pause_s))
        return None

    def replace(self) -> None:
        """Start another one, and have this one end when its requests have ended."""
        if self._process is not None:
            self._process.terminate()
            self._old.append((self._process, self._lifeline))
        self.start()

    def stop(self) -> None:
        for process in self._all():
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)

    def wait(self, until: float) -> None:
        for process in self._all():
            try:
                process.wait(max(0.0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _all(self) -> Iterator[subprocess.Popen[bytes]]:
        if self._process is not None:
            yield self._process
        yield from (process for process, _ in self._old)


def run_master(node: AppNodeSettings, workers: int, reload: Path | None) -> int:
    """Run until told to stop. node: of each process. reload: below this directory a change of a Python file
    replaces them all. Returns the exit code; not 0 if the app cannot be loaded."""
    command = [
        sys.executable, "-m", "dws", "serve", "app-worker", node.app, "--at", node.prefix,
        "--name", node.name,
        "--balancer", node.balancer, "--bind", node.bind, "--advertise", node.advertise,
        "--since", str(node.since), "--timeout", str(node.timeout_s), "--place", node.place,
        *(["--threads", str(node.room)] if node.room else []),
        *(["--keys", str(node.keys)] if node.keys else []),
        "--log-level", logging.getLevelName(logging.getLogger().getEffectiveLevel()).lower(),
    ]  # fmt: skip
    has_changed = _changes(reload) if reload is not None else lambda: False
    processes = [_Process(command, node.port and node.port + number) for number in range(workers)]
    with interrupts.noted(_STOP_S + 5.0):
        for process in processes:
            process.start()
        code = 0
        while not code and not interrupts.wait(_LOOK_EVERY_S):
            now = time.monotonic()
            if has_changed():
                _log.info("the app has changed: its processes are replaced")
                for process in processes:
                    process.replace()
            ended = [each for each in (process.look(now) for process in processes) if each is not None]
            if ended and reload is None:
                code = ended[0]
        for process in processes:
            process.stop()
        until = time.monotonic() + _STOP_S
        for process in processes:
            process.wait(until)
        return code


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
