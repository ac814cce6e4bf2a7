"""What the balancer says of its servers and of copies, while a drill goes on.

What lives here: asking for its status again and again, and the copies over time. What must not: faults, and
what is concluded.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dws.errors import DwsError
from dws.protocol.messages import ClusterStatus, ServerStatus
from loadgen.connecting import connect
from loadgen.drill.report import Copies
from patterns.zeromq import interrupts

#: The pause between two status requests is a share of the time waited so far, within these bounds. The share
#: limits the error of a measured time.
_PAUSE_SHARE: Final = 0.05
_PAUSE_MIN_S: Final = 0.004
_PAUSE_MAX_S: Final = 0.05
#: The balancer's answer is waited for so long at a time.
_ANSWER_S: Final = 1.0
_COPIES_KEPT: Final = 10_000
_ANY: Final = "/drill"

#: Of a balancer, in a ClusterStatus.
LEADING: Final = "leading"


class NotObserved(DwsError):
    """What the fault must lead to did not come about in time."""

    code = "not-observed"


class Watch:
    """For one thread. clock: seconds, the same that requests are timed by. trouble: why nothing more is to
    be waited for; empty while there is no reason."""

    def __init__(self, endpoint: str, clock: Callable[[], float], trouble: Callable[[], str]) -> None:
        self._client = connect(endpoint, timeout_s=_ANSWER_S)
        self._clock = clock
        self._trouble = trouble
        self.copies: list[Copies] = []
        """Each change, by the clock."""
        self.last: ClusterStatus | None = None

    def close(self) -> None:
        self._client.close()

    def look(self) -> ClusterStatus | None:
        """The status now; None if no balancer answers that leads."""
        try:
            told = self._client.status()
        except DwsError:
            return None
        if told.log:
            # One that leads no more, and has not heard of it, answers this and nothing else. Any other
            # question finds out which does.
            with suppress(DwsError):
                self._client.stat([_ANY])
            return None
        now = Copies(self._clock(), *told.page_copies)
        if not self.copies or counts(self.copies[-1]) != counts(now):
            self.copies = [*self.copies[-_COPIES_KEPT:], now]
        self.last = told
        return told

    def until(
        self,
        condition: Callable[[ClusterStatus], bool],
        what: str,
        within_s: float,
        each: Callable[[ClusterStatus], None] = lambda told: None,
    ) -> float:
        """When the condition was first seen to hold, by the clock. Raises NotObserved."""
        began = self._clock()
        while True:
            told = self.look()
            now = self._clock()
            if told is not None:
                each(told)
                if condition(told):
                    return now
            if trouble := self._trouble():
                raise NotObserved(f"while waiting for {what}: {trouble}")
            if now > began + within_s:
                raise NotObserved(
                    f"timed out after {within_s:g} s waiting for {what}; {_state_text(self.last)}"
                )
            interrupts.sleep(min(max(_PAUSE_SHARE * (now - began), _PAUSE_MIN_S), _PAUSE_MAX_S))


def counts(copies: Copies) -> tuple[int, int, int, int]:
    return copies.none, copies.one, copies.two, copies.more


def server_of(told: ClusterStatus, name: str) -> ServerStatus | None:
    """The latest server of this name: one whose disk was lost comes back as another one."""
    same = [server for server in told.servers if server.name == name]
    return max(same, key=lambda server: server.number) if same else None


def state_of(told: ClusterStatus, name: str) -> str:
    server = server_of(told, name)
    return server.state if server else "unknown"


def leader_of(told: ClusterStatus) -> str:
    """Which of several balancers leads; empty if there is but one."""
    return next((each.name for each in told.balancers if each.state == LEADING), "")


def _state_text(told: ClusterStatus | None) -> str:
    if told is None:
        return "the balancer never responded"
    known = [(each.name, each.state) for each in told.balancers]
    known += [(each.name, each.state) for each in told.servers]
    states = ", ".join(f"{name} is {state}" for name, state in known)
    copies = "/".join(map(str, told.page_copies))
    waits = f", repair is blocked: {told.repair.text}" if told.repair.text else ""
    return f"last status: {states}; pages with 0/1/2/3+ copies {copies}{waits}"
