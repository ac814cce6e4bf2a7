"""The running nodes and the etcd member of a host, and the files through which they learn of changes."""

import logging
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dws.host.agent.handover import FrontEnd, Handover, InheritedProcess
from dws.host.agent.options import HostOptions
from dws.host.agent.output import FailureLog, RelayedNode
from dws.host.agent.wanted import WantedNode, balancer_endpoints
from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.host.etcd.member import CRASHES_MIN, ROOM_BYTES, Crash, Replacements, crash_in, version_problem
from dws.host.report import NodeReport
from dws.host.roster import Host, HostState, Roster
from dws.host.shared_settings import ACME_CA
from dws.nodes.directives import Directives
from dws.runtime.files.atomic_files import spare_of, write_atomic
from dws.runtime.files.checked_files import JSON, content_of
from dws.runtime.files.store_directory import free_disk_bytes
from dws.runtime.listener_store import VARIABLE, new_store
from dws.runtime.prefork import DRAIN_S
from dws.runtime.processes import STEADY_S, Backoff, ChildProcess, signal_name
from dws.stores.etcd.address import NO_PEERS
from dws.stores.repairs import report_repair
from dws.supervisor.etcd_members import installed_version
from dws.supervisor.node_group import BALANCER, ETCD, WEBSERVER, NodeGroup
from patterns.zeromq.portable import read_through

#: With less free space, a member that has crashed is not restarted, because each attempt tears its log.
_RESTART_FREE_BYTES: Final = 16 << 20


class EtcdNode(RelayedNode):
    """An etcd member. `crashes` counts the consecutive runs that have ended for the same cause."""

    crashes = 0
    _last_crash: Crash | None = None
    _crash_of_run: Crash | None = None

    @property
    def crash(self) -> Crash | None:
        """The cause of the last exit, until the member has run steadily again."""
        is_steady = self.is_running() and time.monotonic() >= self._started_at + STEADY_S
        return None if is_steady else self._last_crash

    def _note(self, line: str) -> None:
        self._crash_of_run = self._crash_of_run or crash_in(line)
        # Only a stack trace follows the cause.
        self.last_line = self._crash_of_run.text if self._crash_of_run else line

    def ended(self) -> float:
        delay_s = super().ended()
        self.crashes = self.crashes + 1 if self._crash_of_run == self._last_crash else 1
        self._last_crash, self._crash_of_run = self._crash_of_run, None
        return delay_s


class SeatState(Struct, frozen=True):
    """The state of a host's etcd member.

    Attributes:
        lost_seat: The seat's id, if the coordinator should replace the member.
        problem: Why the member must not start.
        failure: Why the member keeps exiting. It is still restarted, because the others may need its vote.
    """

    lost_seat: str = ""
    problem: str = ""
    failure: str = ""

    def explained(self, nodes: tuple[NodeReport, ...]) -> tuple[NodeReport, ...]:
        return tuple(
            replace(it, problem=self.failure) if it.role == ETCD and self.failure else it for it in nodes
        )


class SeatMonitor:
    """Examines the host's etcd member before each round of restarts."""

    def __init__(self, directory: HostDirectory) -> None:
        self._directory = directory
        self._replacements = Replacements()
        self._awaits_space = False
        self._lost_seat = ""

    def check(self, roster: Roster, host: Host, node: EtcdNode | None, damaged_seat: str = "") -> SeatState:
        """Return the member's state. `damaged_seat` is a seat whose data differs from the other members'."""
        if self._lost_seat and host.seat and host.seat.is_voter and host.seat.id != self._lost_seat:
            report_repair(self._directory.path, "etcd's data was unusable, and was copied from other hosts")
            self._lost_seat = ""
        state = self._examine(roster, host, node, damaged_seat)
        self._lost_seat = state.lost_seat or self._lost_seat
        return state

    def _examine(self, roster: Roster, host: Host, node: EtcdNode | None, damaged_seat: str) -> SeatState:
        if (seat := host.seat) is None:
            return SeatState()
        data = seats.seat_directory(self._directory, seat)
        if seats.has_lost_data(self._directory, seat):
            return SeatState(
                seat.id, f"its data in {data} is missing; the other hosts will replace this member"
            )
        if seat.id == damaged_seat:
            text = "its data differs from that of the other members"
            obstacle = self._obstacle(seat.id, CRASHES_MIN)
            outcome = obstacle or "the other hosts will replace this member"
            return SeatState("" if obstacle else seat.id, f"{text}; {outcome}")
        if self._awaits_space or (node and node.crash and not node.is_running()):
            self._awaits_space = free_disk_bytes(self._directory.etcd) < _RESTART_FREE_BYTES
            if self._awaits_space:
                return SeatState(
                    problem=f"its disk is full; free {ROOM_BYTES >> 20} MiB, and it starts again"
                )
        # A member that is running has not noticed that its program was replaced.
        if not (node and node.is_running()):
            if problem := version_problem(roster, replace(host, etcd_version=installed_version())):
                return SeatState(problem=problem)
        if node is None or node.data != data or (crash := node.crash) is None:
            return SeatState()
        if not crash.is_damage:
            return SeatState(failure=crash.text)
        try:
            # etcd maps its database, so a read error crashes it in the same way as damage does.
            read_through(data / "member/member/snap/db")
        except OSError as error:
            node.crashes = 0
            return SeatState(failure=f"its database cannot be read ({error.strerror}); it is being restarted")
        if obstacle := self._obstacle(seat.id, node.crashes):
            return SeatState(failure=f"{crash.text}; {obstacle}")
        return SeatState(seat.id, failure=f"{crash.text}; a majority of the other members will replace it")

    def _obstacle(self, seat_id: str, crashes: int) -> str:
        free_bytes = free_disk_bytes(self._directory.etcd)
        return self._replacements.obstacle(seat_id, crashes, free_bytes, time.monotonic())


_log = logging.getLogger("dws.host")

_REBUILD: Final = "--rebuild"
_RESTART_FIRST_S: Final = 1.0
_RESTART_MOST_S: Final = 15.0
#: A starting balancer that has logged nothing for this long may hang.
_PROGRESS_S: Final = 60.0
_PROBLEM_MAX_CHARS: Final = 500
#: How long a replaced gateway may take to finish its responses. It is then killed.
_RETIRE_S: Final = DRAIN_S + 15.0
#: Each replaced gateway keeps its memory, so the oldest is killed if there are more than this.
_RETIRING_MAX: Final = 3

#: After this long without a kill, the cause counts as removed.
QUIET_S: Final = 900.0
_HOUR_S: Final = 3600.0
_KILLS_MAX: Final = 1_000


class RecentKills:
    """The times of the latest kills."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=_KILLS_MAX)

    def add(self, now: float, count: int = 1) -> None:
        self._times.extend([now] * min(count, _KILLS_MAX))

    def count(self, now: float) -> int:
        """Return the number of kills in the last hour, or 0 if there was none for QUIET_S."""
        if not self._times or now - self._times[-1] >= QUIET_S:
            return 0
        return sum(now - each < _HOUR_S for each in self._times)


def last_known_hosts(roster: Roster) -> tuple[str, ...]:
    """Return the names of the hosts that may serve from their own catalog while no balancer answers.

    `last_known_s` makes no difference, because a host that is cut off may still have an earlier value.
    """
    return tuple(host.name for host in roster.hosts if host.state is not HostState.STOPPING)


def write_node_files(directory: HostDirectory, options: HostOptions, roster: Roster, host: Host) -> list[str]:
    """Derive the nodes' files from the roster, which must be saved first. Return the changed files' names."""
    changed = []

    def update(file: Path, content: bytes) -> None:
        if content_of(file) != content:
            changed.append(file.name)
        if file.name in changed or not spare_of(file).exists():
            write_atomic(file, content, keep_spare=True)

    endpoints = balancer_endpoints(roster, options)
    update(directory.balancers_file, "".join(f"{each}\n" for each in endpoints).encode())
    # Other users need this file, to connect with a client key.
    directory.balancers_file.chmod(0o644)
    if roots := roster.settings.get(ACME_CA):
        update(directory.acme_ca_file, roots.encode())
    # A balancer that is about to stop must not be told to lead alone.
    if host.runs_balancer:
        peers = seats.peers_of(directory, roster) if roster.uses_etcd else roster.external_peers or NO_PEERS
        successor = it.balancer.endpoint if (it := roster.successor) and it.id != host.id else ""
        has_copies = bool(roster.succession) or not all(each.runs_balancer for each in roster.hosts)
        hosts, is_last = last_known_hosts(roster), roster.last_voter is not None
        directives = Directives(roster.copies, peers, hosts, has_copies, successor, is_last)
        file = directory.directives_file
        update(file, JSON.with_checksum(file, msgspec.json.encode(directives)))
    return changed


class _Node(RelayedNode):
    """A node that counts its exits. A front end also takes over the listeners of its `predecessor`."""

    def __init__(self, wanted: WantedNode, arguments: Sequence[str], predecessor: "_Node | None") -> None:
        backoff = Backoff(_RESTART_FIRST_S, _RESTART_MOST_S)
        super().__init__(f"{wanted.name}/{wanted.role}", wanted.role, arguments, wanted.data, backoff)
        self.wanted = wanted
        self.exits = 0
        self.kills = RecentKills()
        self.last_signal = ""
        self._predecessor = predecessor
        self._listeners: socket.socket | None = None

    @property
    def is_preparing(self) -> bool:
        """True for a starting balancer that logs its progress, as it does while it migrates its catalog."""
        has_progress = self.last_line_at > max(self._started_at, time.monotonic() - _PROGRESS_S)
        return self.role == BALANCER and has_progress and self.is_running() and not self.announced()

    def start(self) -> None:
        self.has_predecessor = bool(self._predecessor and self._predecessor._listeners)
        super().start()

    def _spawn(
        self, command: Sequence[str], inherited: Sequence[int] = (), variables: Mapping[str, str] = {}
    ) -> ChildProcess:
        if not self.wanted.bind:
            return super()._spawn(command, inherited, variables)
        self._close_listeners()
        self._listeners, theirs = new_store(self._predecessor._listeners if self._predecessor else None)
        with theirs:
            descriptor = theirs.fileno()
            return super()._spawn(command, [*inherited, descriptor], {**variables, VARIABLE: str(descriptor)})

    def ended(self) -> float:
        self.exits += 1
        if (code := self.exit_code() or 0) < 0:
            self.kills.add(time.monotonic())
            self.last_signal = signal_name(-code)
        self._close_listeners()
        return super().ended()

    def terminate(self) -> None:
        self._close_listeners()
        self._predecessor = None
        super().terminate()

    def leave_to(self, handover: Handover) -> None:
        if self._process is not None:
            listeners = self._listeners.fileno() if self._listeners else None
            descriptors = self._process.lifeline, self._log_descriptor, listeners
            handover.leave(FrontEnd(self.role, self.wanted.bind, self._process.pid, *descriptors))

    def _close_listeners(self) -> None:
        if self._listeners is not None:
            self._listeners.close()
            self._listeners = None


class _EtcdNode(_Node, EtcdNode):
    """A node that also finds the cause of its exits in etcd's log."""


class _InheritedNode(_Node):
    """A front end that an earlier agent has left running. It is replaced, and never restarted."""

    def __init__(self, process: InheritedProcess, directory: HostDirectory, host_name: str) -> None:
        left = process.front_end
        wanted = WantedNode(left.role, host_name, directory.path / left.role, (), bind=left.bind)
        super().__init__(wanted, (), None)
        self._process = process
        self._listeners = None if left.listeners is None else socket.socket(fileno=left.listeners)
        self._start_relay(left.log)


class HostNodes:
    """Starts and stops processes to match the wanted nodes. With `is_rebuilding`, the balancer rebuilds.

    `on_line` gets a node's role and each line of its log, in that node's relay thread.
    """

    def __init__(self, is_rebuilding: bool, on_line: Callable[[str, str], None] = lambda *_: None) -> None:
        self.is_rebuilding = is_rebuilding
        self._on_line = on_line
        self.on_exit: Callable[[], None] | None = None
        """Called in a node's relay thread when that node exits."""
        self._group = NodeGroup[_Node](_log.warning)
        self._wanted: dict[WantedNode, WantedNode] = {}
        #: By identity, like `_wanted`. This includes a front end whose successor is still starting.
        self._running: dict[WantedNode, _Node] = {}
        #: The replaced front ends that are finishing their responses, with their deadlines.
        self._retiring: dict[_Node, float] = {}
        self._starting = FailureLog("start a node")

    @property
    def are_up(self) -> bool:
        """True if every node that may run is running and has bound its ports, and no other node runs."""
        are_wanted = self._running.keys() <= self._wanted.keys()
        return are_wanted and all(node.is_running() and node.endpoint for node in self._group)

    def need_matching(self) -> bool:
        """Return True if a node is down, is unwanted or has just come up. A starting node needs nothing."""
        return not self._running.keys() <= self._wanted.keys() or any(
            not node.is_running() or (not node.endpoint and node.announced()) for node in self._group
        )

    @property
    def etcd(self) -> EtcdNode | None:
        return next((node for node in self._group if isinstance(node, EtcdNode)), None)

    def endpoint(self, role: str) -> str:
        return next((node.endpoint for node in self._group if node.role == role), "")

    def inherit(self, handover: Handover, directory: HostDirectory, host_name: str) -> None:
        """Take charge of the front ends that an earlier agent has left running."""
        for process in handover.take():
            node = _InheritedNode(process, directory, host_name)
            if process.front_end.listeners is None or node.wanted in self._running:
                node.terminate()
                self._retiring[node] = time.monotonic() + _RETIRE_S
            else:
                self._running[node.wanted] = node

    def hand_over(self, handover: Handover) -> None:
        """Leave the working front ends to the next agent, so that `stop` does not end them."""
        serving = [node for node in self._group if node.wanted.bind and not _problem(node)]
        for node in (*serving, *self._retiring):
            if node.is_running() and not isinstance(node, _InheritedNode):
                with FailureLog(f"leave {node.name} running").attempt():
                    node.leave_to(handover)
                    _log.info("leaving %s, pid %s, to the next agent", node.name, node.pid)
                    self._group.forget([node])
                    self._retiring.pop(node, None)

    def match(self, wanted: Sequence[WantedNode]) -> None:
        """Stop the nodes that are unwanted or have changed, start the new ones, and restart dead ones."""
        before, self._wanted = self._wanted, {each.identity: each for each in wanted}
        self._remove_unwanted()
        for identity, each in self._wanted.items():
            if identity in self._running:
                self._running[identity].arguments = self._arguments(each)  # for its next start
            elif identity in before:
                continue
            elif not each.problem:
                self._add(each)
            elif each.is_waiting:
                _log.info("the %s waits, because %s", each.role, each.problem)
            elif each.role != WEBSERVER:  # `Disks` logs the problems of web servers
                _log.error("the %s cannot run: %s", each.role, each.problem)
        with self._starting.attempt():
            self._group.watch()

    def _remove_unwanted(self) -> None:
        """Stop the unwanted nodes. A working front end serves until its successor does."""
        stopping = []
        for old in [each for each in self._running if each not in self._wanted]:
            successor = next((each for each in self._wanted if each.can_take_over(old)), None)
            if successor is None or _problem(self._running[old]):
                stopping.append(self._running.pop(old))
            elif successor in self._running and not _problem(self._running[successor]):
                node = self._running.pop(old)
                _log.info("%s has a successor; stopping pid %s", node.name, node.pid)
                node.terminate()
                self._group.forget([node])
                self._retiring[node] = time.monotonic() + _RETIRE_S
        if stopping:
            _log.info("stopping %s", ", ".join(node.name for node in stopping))
            self._group.stop(stopping)
        for node, deadline in list(self._retiring.items()):
            if not node.is_running() or time.monotonic() >= deadline or len(self._retiring) > _RETIRING_MAX:
                del self._retiring[node]
                node.wait(time.monotonic())

    def _arguments(self, wanted: WantedNode) -> list[str]:
        return [*wanted.arguments, *([_REBUILD] if self.is_rebuilding and wanted.role == BALANCER else [])]

    def _add(self, wanted: WantedNode) -> None:
        predecessor = next((node for old, node in self._running.items() if wanted.can_take_over(old)), None)
        kind = _EtcdNode if wanted.role == ETCD else _Node
        node = self._running[wanted.identity] = kind(wanted, self._arguments(wanted), predecessor)
        node.on_line = partial(self._on_line, wanted.role)
        node.on_exit = self.on_exit
        with self._starting.attempt():
            self._group.start(node)
            _log.info("started %s, pid %s", node.name, node.pid)

    def reports(self) -> tuple[NodeReport, ...]:
        return tuple(map(self._report, self._wanted))

    def _report(self, wanted: WantedNode) -> NodeReport:
        if wanted.problem:
            return NodeReport(wanted.role, wanted.name, wanted.problem, str(wanted.data))
        node = self._running[wanted]
        kills = node.kills.count(time.monotonic())
        return NodeReport(
            wanted.role, wanted.name, _problem(node), str(wanted.data), kills, node.last_signal, node.exits,
            node.is_preparing,
        )  # fmt: skip

    def states(self) -> tuple[NodeReport, ...]:
        """Return the report of each node that may run."""
        return tuple(self._report(it) for it in self._running if it in self._wanted)

    def stop(self) -> bool:
        """Stop all nodes in order. Return False if any had to be killed.

        Inherited front ends are left to systemd, so that they keep serving if this agent fails.
        """
        retiring = [node for node in self._retiring if not isinstance(node, _InheritedNode)]
        self._retiring = {}
        return self._group.stop([*retiring, *self._group])


def _problem(node: _Node) -> str:
    if node.is_preparing:
        return f"it is starting. Its last output: {node.last_line}"[:_PROBLEM_MAX_CHARS]
    if node.is_running():
        return "" if node.announced() else "it is starting"
    return f"it has stopped, and will be restarted. Its last output: {node.last_line}"[:_PROBLEM_MAX_CHARS]
