"""The process of a host's etcd member, and what the agent concludes from its exits."""

import time
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.host.agent.output import RelayedNode
from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.host.etcd.member import CRASHES_MIN, ROOM_BYTES, Crash, Replacements, crash_in
from dws.host.etcd.versions import version_problem
from dws.host.report import NodeReport
from dws.host.roster import Host, Roster
from dws.runtime.files.store_directory import free_disk_bytes
from dws.runtime.processes import STEADY_S
from dws.stores.repairs import report_repair
from dws.supervisor.etcd_members import installed_version
from dws.supervisor.node_group import ETCD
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
