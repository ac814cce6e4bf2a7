"""Distributed lock demo: four processes share a resource, using each of three lock algorithms in turn.

With --fault, the lock holder is paused until another process has the lock, and the resource then rejects its
old fencing token. After that a holder is killed, and the other processes continue.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from patterns.demos.mutex_members import Processes, Work
from patterns.demos.processes import Parent, run_until
from patterns.mutex.group import ALGORITHMS, Timing

MEMBERS: Final = 4
ENTRIES: Final = 6
#: Short timeouts keep the demo quick. A real system would wait longer before suspecting a member.
TIMING: Final = Timing(
    lease_s=0.6, margin_s=0.1, held_max_s=5, retry_s=0.2, suspect_s=0.7, rest_s=0.02, lost_s=0.7, answer_s=0.3
)
HOLD_S: Final = 0.15
THINK_S: Final = 0.1


class Story:
    """Runs the demo for one lock algorithm, and prints each access to the lock-protected resource."""

    def __init__(self, parent: Parent, algorithm: str) -> None:
        self.left: list[int] = []
        """The ids of the processes that have completed a critical section, in order of completion."""
        self.inside: int | None = None
        self.refused: set[int] = set()
        self._seize: Callable[[str], None] | None = None
        self._seized = -1
        self._parent = parent
        work = Work(algorithm, MEMBERS, THINK_S, HOLD_S, True, 0.0, 3600, True, TIMING)
        self.group = Processes(parent, work, self._used)
        self.wait = partial(run_until, self.group.loop)

    def _used(self, member: int, fence: int, is_last: bool, accepted: bool) -> None:
        who = self.group.name(member)
        if not accepted:
            self.refused.add(member)
            highest = self.group.resource.highest
            self._parent.say(f"rejects {who}: its fencing token {fence:#x} is older than {highest:#x}")
        elif is_last:
            self.inside = None
            self.left.append(member)
            self._parent.say(f"{who} writes and releases the lock")
        else:
            self.inside = member
            self._parent.say(f"{who} acquires the lock with fencing token {fence:#x}")
            if self._seize is not None:
                seize, self._seize = self._seize, None
                self._seized = member
                seize(who)

    def let_all_enter(self) -> None:
        self.wait(lambda: len(self.left) >= ENTRIES, "lock acquisitions")

    def _seize_the_holder(self, seize: Callable[[str], None]) -> int:
        """Pause or kill the next process that acquires the lock, while it holds the lock. Return its id."""
        self._seize = seize
        self.wait(lambda: self._seize is None, "a holder")
        return self._seized

    def pause_the_holder(self) -> None:
        paused = self._seize_the_holder(self._parent.pause)
        self.wait(lambda: self.inside not in (paused, None), "another holder")
        self._parent.say(f"the lock has a new holder, but {self.group.name(paused)} does not know that")
        self._parent.resume(self.group.name(paused))
        self.wait(lambda: paused in self.refused, "the late write")

    def kill_the_holder(self) -> None:
        killed = self._seize_the_holder(self._parent.kill)
        before = len(self.left)
        self.wait(lambda: len(self.left) >= before + MEMBERS, "lock acquisitions by the other members")
        self._parent.say(f"the other processes keep acquiring the lock without {self.group.name(killed)}")


def run(fault: bool) -> None:
    for algorithm in ALGORITHMS:
        with Parent("patterns.demos.mutex_members", "resource") as parent:
            parent.say(f"--- {algorithm}: {MEMBERS} members share one lock ---")
            story = Story(parent, algorithm)
            story.group.start()
            if fault:
                story.pause_the_holder()
                story.kill_the_holder()
            else:
                story.let_all_enter()
            uses = story.group.uses
            parent.say(
                f"{len(story.left)} acquisitions; {uses['accepted']} uses accepted, {uses['refused']} refused"
            )
