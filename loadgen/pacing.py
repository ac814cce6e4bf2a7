"""When the users of closed load ask: stages say how many there are, think time how long each waits.

What lives here: reading both as they are typed, and one user's moments, from the seed; no clocks. A user is a
thread, or a connection of plain HTTP. What must not: the waiting (threads, pipeline, http_loop).
"""

import re
from collections.abc import Sequence
from math import inf
from random import Random

from loadgen.plan import Plan, PlanError, Stage
from loadgen.sizes import count_of, seconds_of


def parse_stages(text: str) -> tuple[Stage, ...]:
    """`30s:10,1m:50,30s:0`; PlanError for anything else."""
    stages = []
    for part in text.strip(", ").split(","):
        duration, _, target = part.partition(":")
        duration_s, users = seconds_of(duration), count_of(target)
        if duration_s is None or users is None:
            raise PlanError(f"invalid stage {part.strip()!r}: expected TIME:USERS, as in 30s:10,1m:50,30s:0")
        stages.append(Stage(duration_s, users))
    return tuple(stages)


def parse_think(text: str) -> tuple[float, float]:
    """The least and the most seconds of `2s`, `1s..3s` or `100-300ms`; PlanError for anything else."""
    ends = re.split(r"\.\.|[-–]", text, maxsplit=1)
    least, most = ends[0].strip(), ends[-1].strip()
    if least[-1:].isdigit():
        least += most.lstrip("0123456789.,")  # one unit for both
    least_s, most_s = seconds_of(least), seconds_of(most)
    if least_s is None or most_s is None:
        raise PlanError(f"invalid think time {text!r}: expected a value such as 2s, 500ms or 1s..3s")
    return least_s, most_s


def present_from(stages: Sequence[Stage], user: int, at_s: float) -> float:
    """The first moment from `at_s` on at which there are more users than `user`; inf if none comes."""
    begins_s, before = 0.0, 0
    for stage in stages:
        ends_s = begins_s + stage.duration_s
        if stage.duration_s and at_s < ends_s:
            from_s = max(at_s, begins_s)
            slope = (stage.users - before) / stage.duration_s
            if before + slope * (from_s - begins_s) > user:
                return from_s
            if stage.users > user:
                return begins_s + (user - before) / slope
        begins_s, before = ends_s, stage.users
    return inf


class User:
    """One of them. Moments are of the clock on which the run starts at `start_s`; inf is never."""

    def __init__(self, plan: Plan, client: int, thread: int, start_s: float) -> None:
        self._plan = plan
        self._start_s = start_s
        self._number = thread * plan.clients + client  # so that all processes grow alike
        self._drawn = Random(f"{plan.seed}/{client}/{thread}/think")

    def present_s(self, now_s: float) -> float:
        """When it may ask: now, unless the stages leave it out."""
        if not self._plan.stages:
            return now_s
        at_s = now_s - self._start_s
        return now_s + (present_from(self._plan.stages, self._number, at_s) - at_s)

    def next_s(self, answered_s: float) -> float:
        """When it asks again."""
        think_s = self._drawn.uniform(*self._plan.think_s) if self._plan.think_s else 0.0
        return self.present_s(answered_s + think_s)
