"""Stages and think time: who asks when, and that waiting on purpose is neither response time nor outage."""

from math import inf
from typing import Any

import pytest

from loadgen.pacing import User, parse_stages, parse_think, present_from
from loadgen.plan import Plan
from loadgen.scenarios import Done, Scenario
from loadgen.talk import Work
from loadgen.timeline import Outage, Slice, outages
from tests.loadgen.builders import finished


@pytest.mark.parametrize(
    ("stages", "user", "at_s", "from_s"),
    [
        ("30s:10,1m:50,30s:0", 0, 0, 0),
        ("30s:10,1m:50,30s:0", 5, 0, 15),
        ("30s:10,1m:50,30s:0", 30, 0, 60),
        ("30s:10,1m:50,30s:0", 25, 104, 104),
        ("30s:10,1m:50,30s:0", 25, 106, inf),
        ("30s:10,1m:50,30s:0", 50, 0, inf),
        ("0s:1k, 1M30S : 1k", 999, 89, 89),
        ("10:2,0:0,10:0,10:2", 1, 11, 25),
    ],
)
def test_stages_ramp_users_up_and_down_linearly(stages: str, user: int, at_s: float, from_s: float) -> None:
    assert present_from(parse_stages(stages), user, at_s) == pytest.approx(from_s)


@pytest.mark.parametrize("text", ["1s..3s", "1..3", "1000-3000ms", " 1 s .. 3 S "])
def test_think_time_is_drawn_from_the_whole_configured_range(text: str) -> None:
    user = User(Plan(think_s=parse_think(text)), 0, 0, 0.0)
    moments = [user.next_s(10.0) for _ in range(200)]
    assert 11 <= min(moments) < 11.2
    assert 12.8 < max(moments) <= 13


def test_think_time_is_excluded_from_response_time() -> None:
    class Reader(Scenario):
        def perform(self, request: Any) -> Done:
            self.think(0.01)
            return Done()

    plan = Plan(count=3, threads=1, clients=1, think_s=(0.01, 0.01))
    result = finished(Work(plan, 0, "", 30.0, [], [], ""), Reader).result()
    assert result.tallies["download"].requests == 3
    assert result.thought_s >= 0.03
    assert result.tallies["download"].latency.total_s <= result.elapsed_s - result.thought_s - 0.02


@pytest.mark.parametrize(("took_s", "found"), [(0.01, []), (2.0, [Outage(3.0, 2.0)])])
def test_silence_in_a_paced_run_is_an_outage_only_while_a_request_is_pending(
    took_s: float, found: list[Outage]
) -> None:
    slices = [Slice(0.0, 5.0), Slice(5.0, 5.0, requests=1, most_s=took_s)]
    assert outages(slices, 10.0, 0.01, None, is_paced=True) == found
