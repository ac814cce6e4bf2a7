"""The rule that decides whether a job queue has room for another job.

Jobs that cannot run yet must not keep out jobs that can. The limit therefore applies separately to delayed
jobs and to due jobs, and separately to tasks that a worker offers and to tasks that no worker offers.
"""

from collections import Counter
from collections.abc import Callable, Iterable


class Capacity:
    """Counts the unfinished jobs of each task. `unoffered` returns those of the given tasks that are not
    offered by any worker."""

    def __init__(
        self, jobs_max: int, overflow_max: int, unoffered: Callable[[Iterable[str]], set[str]]
    ) -> None:
        self.jobs_max = jobs_max
        self._overflow_max = overflow_max
        #: The limit on all four groups together. It is needed because jobs move between the groups.
        self.total_max = 4 * (jobs_max + overflow_max)
        self._unoffered = unoffered
        self._due: Counter[str] = Counter()
        self._delayed: Counter[str] = Counter()
        self._total = 0

    def count(self, task: str, change: int, *, is_delayed: bool) -> None:
        """Add `change` to the number of delayed or due jobs of a task."""
        counts = self._delayed if is_delayed else self._due
        counts[task] += change
        self._total += change
        if not counts[task]:
            del counts[task]

    def has_room(self, task: str | None, *, is_delayed: bool, may_overflow: bool) -> bool:
        """Return True if a job can be added. A task of None stands for any task that a worker offers."""
        limit = self.jobs_max + (self._overflow_max if may_overflow else 0)
        if self._total < limit:
            return True
        unoffered = self._unoffered({*self._due, *self._delayed, *([] if task is None else [task])})
        due, delayed = (
            sum(jobs for name, jobs in counts.items() if (name in unoffered) == (task in unoffered))
            for counts in (self._due, self._delayed)
        )
        # Delayed jobs become due even if that group is full, so the sum of both groups has a limit too.
        fits = delayed < limit and delayed + due < 2 * limit if is_delayed else due < limit
        return fits and self._total < self.total_max
