"""The running nodes of a host, and the files through which they learn of changes."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from dws.host.agent.options import HostOptions
from dws.host.agent.output import FailureLog, RelayedNode
from dws.host.agent.shared_settings import ACME_CA
from dws.host.agent.wanted import WantedNode, balancer_endpoints
from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.host.report import NodeReport
from dws.host.roster import Host, Roster
from dws.nodes.directives import Directives
from dws.runtime.processes import Backoff
from dws.stores.atomic_files import write_atomic
from dws.stores.etcd import NO_PEERS
from dws.supervisor.node_group import BALANCER, WEBSERVER, NodeGroup

_log = logging.getLogger("dws.host")

_REBUILD: Final = "--rebuild"
_RESTART_FIRST_S: Final = 1.0
_RESTART_MOST_S: Final = 15.0
_PROBLEM_MAX_CHARS: Final = 500


def write_node_files(directory: HostDirectory, options: HostOptions, roster: Roster, host: Host) -> None:
    """Bring the files that the nodes read in line with the roster, which must be saved first."""
    _update(directory.balancers_file, "".join(f"{each}\n" for each in balancer_endpoints(roster, options)))
    # Other users need this file, to connect with a client key.
    directory.balancers_file.chmod(0o644)
    if roots := roster.settings.get(ACME_CA):
        _update(directory.acme_ca_file, roots)
    # A balancer that is about to stop must not be told to lead alone.
    if host.runs_balancer:
        peers = seats.peers_of(directory, roster) if roster.uses_etcd else roster.external_peers or NO_PEERS
        _update(directory.directives_file, msgspec.json.encode(Directives(roster.copies, peers)).decode())


def _update(file: Path, text: str) -> None:
    if not file.exists() or file.read_bytes() != text.encode():
        write_atomic(file, text)


class HostNodes:
    """Starts and stops processes to match the wanted nodes. With `is_rebuilding`, the balancer rebuilds."""

    def __init__(self, is_rebuilding: bool) -> None:
        self.is_rebuilding = is_rebuilding
        self._group = NodeGroup[RelayedNode](_log.warning)
        self._wanted: Sequence[WantedNode] = ()
        self._running: dict[WantedNode, RelayedNode] = {}
        self._starting = FailureLog("start a node")

    @property
    def are_up(self) -> bool:
        """True if every node that may run is running and has bound its ports."""
        return all(node.is_running() and node.endpoint for node in self._group)

    def endpoint(self, role: str) -> str:
        return next((node.endpoint for node in self._group if node.role == role), "")

    def match(self, wanted: Sequence[WantedNode]) -> None:
        """Stop the nodes that are unwanted or have changed, start the new ones, and restart dead ones."""
        unwanted = [self._running.pop(each) for each in [*self._running] if each not in wanted]
        if unwanted:
            _log.info("stopping %s", ", ".join(node.name for node in unwanted))
            self._group.stop(unwanted)
        added = [each for each in wanted if each not in self._wanted]
        self._wanted = wanted
        for each in added:
            if not each.problem:
                self._add(each)
            elif each.is_waiting:
                _log.info("the %s waits, because %s", each.role, each.problem)
            elif each.role != WEBSERVER:  # `Disks` logs the problems of web servers
                _log.error("the %s cannot run: %s", each.role, each.problem)
        with self._starting.attempt():
            self._group.watch()

    def _add(self, wanted: WantedNode) -> None:
        arguments = wanted.arguments + ((_REBUILD,) if self.is_rebuilding and wanted.role == BALANCER else ())
        backoff = Backoff(_RESTART_FIRST_S, _RESTART_MOST_S)
        node = RelayedNode(f"{wanted.name}/{wanted.role}", wanted.role, arguments, wanted.data, backoff)
        self._running[wanted] = node
        with self._starting.attempt():
            self._group.start(node)
            _log.info("started %s, pid %s", node.name, node.pid)

    def finish_rebuild(self) -> None:
        """Make sure that a restart of the balancer does not rebuild the catalog again."""
        self.is_rebuilding = False
        for node in self._group:
            node.arguments = [each for each in node.arguments if each != _REBUILD]

    def reports(self) -> tuple[NodeReport, ...]:
        return tuple(
            NodeReport(each.role, each.name, each.problem or _problem(self._running[each]), str(each.data))
            for each in self._wanted
        )

    def stop(self) -> bool:
        """Stop all nodes in order. Return False if any had to be killed."""
        return self._group.stop(list(self._group))


def _problem(node: RelayedNode) -> str:
    if node.is_running():
        return "" if node.announced() else "it is starting"
    return f"it has stopped, and will be restarted. Its last output: {node.last_line}"[:_PROBLEM_MAX_CHARS]
