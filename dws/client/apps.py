"""Apps as people see them: of each name the processes, summed.

What lives here: sums of what the balancer tells of processes, for display and diagnosis. What must
not: which process gets requests (dws/balancer/apps.py).
"""

from collections import Counter
from collections.abc import Iterable

from msgspec import Struct

from dws.messages import DEAD, DRAINED, AppStatus
from dws.response_times import added, quantile


class App(Struct):
    """All processes of one name at one prefix. Counts are of dead ones, too, while those are told."""

    name: str
    app: str
    prefix: str
    states: dict[str, int]
    """State → processes."""
    draining: bool
    """Whether none of those that live gets new requests because somebody wanted that."""
    busy: int
    room: int
    served: int
    failed: int
    response_s: float
    response: list[int]
    cpu_share: float
    text: str
    """Why it gets no requests, if nobody wanted that."""

    @property
    def live(self) -> int:
        return sum(self.states.values()) - self.states.get(DEAD, 0)

    @property
    def is_emptied(self) -> bool:
        """Whether it has no request left, and gets none."""
        return self.live == self.states.get(DRAINED, 0)

    @property
    def mean_s(self) -> float | None:
        """None: it has answered nothing."""
        return self.response_s / self.served if self.served else None

    def within_s(self, share: float) -> float | None:
        return quantile(self.response, share)


def apps_of(processes: Iterable[AppStatus]) -> list[App]:
    """In the order of prefixes."""
    named: dict[tuple[str, str, str], list[AppStatus]] = {}
    for each in processes:
        named.setdefault((each.prefix, each.name, each.app), []).append(each)
    return [_summed(named[key]) for key in sorted(named)]


def _summed(processes: list[AppStatus]) -> App:
    live = [each for each in processes if each.state != DEAD]
    first = processes[0]
    return App(
        first.name,
        first.app,
        first.prefix,
        dict(sorted(Counter(each.state for each in processes).items())),
        bool(live) and all(each.draining for each in live),
        sum(each.busy for each in live),
        sum(each.room for each in live),
        sum(each.served for each in processes),
        sum(each.failed for each in processes),
        sum(each.response_s for each in processes),
        added(each.response for each in processes),
        sum(each.cpu_share for each in live),
        next((each.text for each in live if each.text), ""),
    )
