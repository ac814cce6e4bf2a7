"""Per-app statistics, summed over each app's processes, for status reports and `dws doctor`."""

from collections import Counter
from collections.abc import Iterable

from msgspec import Struct

from dws.protocol.messages import DEAD, DRAINED, AppStatus
from dws.protocol.response_times import quantile, sum_histograms


class AppSummary(Struct):
    """Totals for all processes of one app. Request counts include dead processes that are still listed."""

    name: str
    app: str
    prefix: str
    states: dict[str, int]
    """The number of processes in each state."""
    draining: bool
    """True if an operator is draining all live processes of the app."""
    busy: int
    room: int
    served: int
    failed: int
    response_s: float
    response: list[int]
    cpu_share: float
    text: str
    """The reason why the app gets no requests, other than a drain. Empty if there is none."""
    group: str = ""

    @property
    def live(self) -> int:
        return sum(self.states.values()) - self.states.get(DEAD, 0)

    @property
    def is_emptied(self) -> bool:
        """True if every live process of this app is drained: it has no requests left and gets no new ones."""
        return self.live == self.states.get(DRAINED, 0)

    @property
    def mean_s(self) -> float | None:
        """The mean response time, or None if the app has served no requests."""
        return self.response_s / self.served if self.served else None

    def within_s(self, share: float) -> float | None:
        return quantile(self.response, share)


def summarize_apps(processes: Iterable[AppStatus]) -> list[AppSummary]:
    """Group processes into apps and return the totals of each app, sorted by prefix."""
    named: dict[tuple[str, str, str, str], list[AppStatus]] = {}
    for each in processes:
        named.setdefault((each.prefix, each.name, each.app, each.group), []).append(each)
    return [_summed(named[key]) for key in sorted(named)]


def _summed(processes: list[AppStatus]) -> AppSummary:
    live = [each for each in processes if each.state != DEAD]
    first = processes[0]
    return AppSummary(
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
        sum_histograms(each.response for each in processes),
        sum(each.cpu_share for each in live),
        next((each.text for each in live if each.text), ""),
        first.group,
    )
