"""One `dws host run` process of a drill, which is called the host's agent, and the nodes that it runs."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.runtime.endpoints import announced_endpoint
from dws.runtime.processes import Backoff, ChildProcess, NodeProcess
from dws.supervisor.node_group import BALANCER, ETCD, GATEWAY, WEBSERVER

ROLES: Final = (WEBSERVER, GATEWAY, ETCD, BALANCER)

# These differ from the defaults, so that a drill can run on a machine that is already a host.
PORT: Final = 7600
_HTTP_PORT: Final = 7680

#: `dws host run` has no --lifeline, so this program removes that option and ties the host to the drill.
_TIED: Final = (
    "import os, sys; from patterns.zeromq.lifeline import tie;"
    " tie(int(sys.argv[-1])); os.execv(sys.argv[1], sys.argv[1:-2])"
)


class AgentProcess(NodeProcess):
    """A host across its restarts. Its balancer and its web server have the host's name."""

    def __init__(self, name: str, address: str, parent: Path, flags: Sequence[str]) -> None:
        self.directory = HostDirectory(parent / name)
        self.url = f"http://{address}:{_HTTP_PORT}"
        arguments = ["--name", name, "--data", str(self.directory.path), "--bind", address]
        arguments += ["--port", str(PORT), "--http-port", str(_HTTP_PORT), *flags]
        log = parent / "logs" / f"{name}.log"
        super().__init__(name, "host", arguments, self.directory.path, log, Backoff())

    def _spawn(self, command: Sequence[str]) -> ChildProcess:
        python = sys.executable, "-P"
        return super()._spawn([*python, "-c", _TIED, *python, "-m", "dws", "host", "run", *self.arguments])

    def announced(self) -> bool:
        """Return True once the current process has logged that the host is up."""
        with self.log.open("rb") as log:
            log.seek(self._log_from)
            return any(line.startswith(b"up: ") for line in log)

    def descendants(self) -> list[psutil.Process]:
        return psutil.Process(self.pid).children(recursive=True) if self.is_running() else []

    def listening_nodes(self) -> dict[str, psutil.Process]:
        """Return the nodes that have bound their ports, by role."""
        directory = self.directory
        paths = {BALANCER: directory.balancer, WEBSERVER: directory.webserver, GATEWAY: directory.gateway}
        if (roster := directory.roster()) and (entry := seats.own_entry(directory, roster)) and entry.seat:
            paths[ETCD] = seats.seat_directory(directory, entry.seat)
        return {
            role: process
            for process in self.descendants()
            for role, path in paths.items()
            if announced_endpoint(path, process.pid) and not has_exited(process)
        }

    def signal_nodes(self, number: int) -> None:
        for process in self.descendants():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def has_exited(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
