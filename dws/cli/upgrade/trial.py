"""Decides whether a host is healthy after an upgrade. There is no I/O."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

#: How long the host must work without a break. A process may exit soon after its start.
STEADY_S: Final = 5.0
TIMEOUT_S: Final = 120.0
#: A single exit may be caused by the restart itself.
_EXITS_MAX: Final = 1


class Problem(NamedTuple):
    """Something that does not work.

    Attributes:
        text: What is wrong. The part before a colon names the subject, and stays the same.
        exits: How often the subject's process has exited since the restart.
        is_progressing: True for slow work that will end the problem, such as a migration.
    """

    text: str
    exits: int = 0
    is_progressing: bool = False

    @property
    def subject(self) -> str:
        return self.text.partition(":")[0]


class Verdict(Enum):
    UNDECIDED = auto()
    WORKS = auto()
    FAILS = auto()


class Trial:
    """Watches a host from its restart at `now`. The problems that it had `before` do not count."""

    def __init__(self, before: Iterable[Problem], now: float) -> None:
        self.problems: list[Problem] = []
        """The new problems at the last observation."""
        self._known = {problem.subject for problem in before}
        self._deadline = now + TIMEOUT_S
        self._works_since: float | None = None

    def observe(self, problems: Iterable[Problem], now: float) -> Verdict:
        self.problems = [problem for problem in problems if problem.subject not in self._known]
        if not self.problems:
            self._works_since = now if self._works_since is None else self._works_since
            return Verdict.WORKS if now >= self._works_since + STEADY_S else Verdict.UNDECIDED
        self._works_since = None
        if any(problem.is_progressing for problem in self.problems):
            self._deadline = now + TIMEOUT_S
        has_crashed = any(problem.exits > _EXITS_MAX for problem in self.problems)
        return Verdict.FAILS if has_crashed or now >= self._deadline else Verdict.UNDECIDED
