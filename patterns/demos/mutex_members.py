"""The processes for the lock demo and benchmark: the members, the coordinator and their shared resource.

Members talk to each other over PUSH/PULL. They use request/reply to reach the resource, which runs in the
parent process. The parent also starts the members at the same moment and collects their reports.
"""

import json
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from random import Random
from typing import Any, Final

import zmq

from patterns.demos.processes import QUANTUM, Asker, Child, Parent, play
from patterns.errors import RemoteError
from patterns.mutex.group import COORDINATOR, Timing, coordinator_of, member_of
from patterns.mutex.interface import HELD
from patterns.mutex.resource import Resource
from patterns.zeromq.mutex import MutexNode
from patterns.zeromq.reactor import Reactor

REALM: Final = b"demo of patterns"
#: This timeout exceeds any pause in a demo, so that a paused member still gets its reply when it resumes.
_USE_WITHIN_S: Final = 60.0
_READY_WITHIN_S: Final = 60.0
#: No member is restarted.
_INCARNATION: Final = 0


@dataclass(frozen=True)
class Work:
    """The workload of the processes (members) that compete for a lock in a demo or benchmark.

    When the measurement ends, each member reports its acquisitions but keeps answering lock messages.

    Attributes:
        size: The number of members.
        think_s: The mean of the random pause between two acquisitions, or 0 for no pause.
        hold_s, uses: How long a member holds the lock, and whether it uses the shared resource meanwhile.
        warm_s, ask_s: The duration of the warm-up, and of the measurement after it.
    """

    algorithm: str
    size: int
    think_s: float
    hold_s: float
    uses: bool
    warm_s: float
    ask_s: float
    loud: bool
    timing: Timing = field(default_factory=Timing)

    def to_text(self) -> str:
        return json.dumps(asdict(self))

    @staticmethod
    def from_text(text: str) -> "Work":
        fields = json.loads(text)
        return Work(**{**fields, "timing": Timing(**fields["timing"])})

    @property
    def numbers(self) -> tuple[int, ...]:
        """The ids of the lock demo's processes, including the lock server (coordinator) if there is one."""
        return tuple(range(self.size + (self.algorithm == COORDINATOR)))


class Member:
    """One process in the lock demo. It repeatedly takes the lock, uses the shared resource and unlocks."""

    def __init__(self, child: Child, number: int, prefix: str, work: Work) -> None:
        now = time.monotonic()
        self._child = child
        self._number = number
        self._work = work
        members = tuple(range(work.size))
        self._asks = number in members
        machine = (
            member_of(work.algorithm, number, members, _INCARNATION, work.timing, now)
            if number in members
            else coordinator_of(number, _INCARNATION, work.timing, now)
        )
        endpoints = {each: f"{prefix}member-{each}" for each in work.numbers}
        own = endpoints.pop(number)
        self.node = MutexNode(child.context, machine, REALM, own, time.monotonic, self._granted, self._lost)
        self.node.connect(endpoints)
        self._asker = Asker(child.context, self._replied, lambda tag: self._replied(tag, b"{}", b""))
        self.loop = child.reactor(self._wake_at, self._on_round)
        self.loop.add(self.node.socket, self.node.drain, QUANTUM)
        self._asker.join(self.loop)
        self._resource = f"{prefix}resource"
        self._random = Random(number)
        # The next scheduled step, as (time, action).
        self._next: tuple[float, Callable[[], None]] | None = None
        self._fence = 0
        self._count_at = 0.0
        self._stop_at = 0.0
        self._is_counting = False
        self._entries = 0
        self._asker.ask(self._resource, b'{"what": "ready"}', "ready", _READY_WITHIN_S)

    def _wake_at(self) -> float | None:
        times = (self.node.wake_at(), self._asker.requester.wake_at(), self._next and self._next[0])
        return min((at for at in times if at is not None), default=None)

    def _on_round(self, now: float) -> None:
        self.node.tick(now)
        self._asker.expire(now)
        if self._next is not None and now >= self._next[0]:
            action, self._next = self._next[1], None
            action()

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._next = (time.monotonic() + delay_s, action)

    def _think(self) -> None:
        now = time.monotonic()
        if not self._is_counting and now >= self._count_at:
            self._is_counting = True
            self._entries = 0
        if now >= self._stop_at:
            report = {"what": "report", "entries": self._entries}
            self._asker.ask(self._resource, json.dumps(report).encode(), "report", _USE_WITHIN_S)
        elif self._asks:
            mean_s = self._work.think_s
            self._after(self._random.expovariate(1 / mean_s) if mean_s else 0.0, self.node.request)

    def _granted(self, fence: int, _until: float | None) -> None:
        self._fence = fence
        # Defer the next step, because the code that granted the lock is still running.
        self._after(0.0, lambda: self._use(False) if self._work.uses else self._after_use(False))

    def _lost(self, fence: int, reason: str) -> None:
        if self._work.loud:
            self._child.say(f"lost the lock (fencing token {fence:#x}): {reason}")

    def _use(self, is_last: bool) -> None:
        use = {"what": "use", "member": self._number, "fence": self._fence, "last": is_last}
        self._asker.ask(self._resource, json.dumps(use).encode(), use, _USE_WITHIN_S)

    def _after_use(self, is_last: bool) -> None:
        if not is_last and self._work.uses:
            self._after(self._work.hold_s, lambda: self._use(True))
        else:
            self._after(0.0 if is_last else self._work.hold_s, self._leave)

    def _leave(self) -> None:
        self._entries += 1
        self.node.release()
        self._think()

    def _replied(self, tag: Any, body: bytes, _data: bytes) -> None:
        if tag == "ready":
            self._count_at = time.monotonic() + self._work.warm_s
            self._stop_at = self._count_at + self._work.ask_s
            self._think()
        elif tag != "report":
            reply = json.loads(body)
            if reply.get("accepted"):
                self._after_use(tag["last"])
                return
            if self.node.machine.state == HELD:
                self.node.refused(reply.get("highest", 0))
            self.node.release()
            self._think()


def member(child: Child, number: str, prefix: str, work: str) -> None:
    Member(child, int(number), prefix, Work.from_text(work)).loop.run()


class Processes:
    """Starts the processes that compete for a lock, hosts their shared resource and collects their results.

    Each resource access is reported to `on_use(process id, fencing token, last before unlock, accepted)`.
    """

    def __init__(self, parent: Parent, work: Work, on_use: Callable[[int, int, bool, bool], None]) -> None:
        self.work = work
        self.resource = Resource()
        self.entries: list[int] = []
        self.ready = 0
        self.uses: Counter[str] = Counter()
        self._parent = parent
        self._on_use = on_use
        self._prefix = parent.endpoint("")
        self._service = parent.service(f"{self._prefix}resource", self._answer)
        self._waiting: list[int] = []
        self.loop = Reactor(lambda: None, lambda _now: None, longest_wait_s=0.1)
        self.loop.add(self._service.socket, self._service.drain, QUANTUM)

    def start(self) -> None:
        for number in self.work.numbers:
            self._parent.start("member", self.name(number), number, self._prefix, self.work.to_text())

    def name(self, number: int) -> str:
        return f"member-{number}" if number < self.work.size else COORDINATOR

    def _answer(self, peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
        request = json.loads(bytes(body))
        if request["what"] == "use":
            self._service.reply(peer, frame, json.dumps(self._used(request)).encode())
        elif request["what"] == "report":
            self.entries.append(request["entries"])
            self._service.reply(peer, frame, b"{}")
        else:
            self.ready += 1
            self._waiting.append(self._service.replier.defer(peer, frame))
            if self.ready >= len(self.work.numbers):
                for token in self._waiting:
                    self._service.send(*self._service.replier.resolve(token, b"{}"))
                self._waiting.clear()

    def _used(self, request: dict[str, Any]) -> dict[str, Any]:
        try:
            accepted = self.resource.use(request["fence"])
        except RemoteError:
            accepted = False
        self.uses["accepted" if accepted else "refused"] += 1
        self._on_use(request["member"], request["fence"], request["last"], accepted)
        return {"accepted": accepted, "highest": self.resource.highest}


if __name__ == "__main__":
    play({"member": member})
