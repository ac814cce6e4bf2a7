"""A load test ends on time, with a report, even if its custom scenario hangs."""

from math import inf
from pathlib import Path

import pytest

from loadgen import runner
from loadgen.clients import RunError
from loadgen.plan import Plan
from loadgen.threads import HangWatch, Verdict

SCENARIO = """
import ctypes, time
from loadgen.scenarios import Done, Scenario

class Stuck(Scenario):
    def __init__(self, work, thread, context):
        self.place = work.options["place"] if thread == 0 else ""
        self.socket = context.socket(0)

    def make(self, kind):
        if self.place == "make":
            time.sleep(3600)

    def perform(self, request):
        if self.place == "gil":
            ctypes.PyDLL(None).sleep(3600)
        time.sleep(3600 if self.place == "perform" else 0.01)
        return Done()
"""


@pytest.fixture
def scenario(tmp_path: Path) -> str:
    (tmp_path / "stuck.py").write_text(SCENARIO)
    return str(tmp_path / "stuck.py")


@pytest.mark.parametrize(("is_open", "stop_at"), [(False, 110), (True, 120)])
def test_threads_are_stopped_and_then_abandoned_after_the_duration(is_open: bool, stop_at: int) -> None:
    watch = HangWatch(10, is_open=is_open)
    verdicts = [watch.judge(stop_at + late, ends_at=100, planned_at=0, completed=0) for late in (-1, 0, 2)]
    assert verdicts == [Verdict.CONTINUE, Verdict.STOP, Verdict.ABANDON]


def test_interrupted_run_waits_for_one_timeout() -> None:
    watch = HangWatch(10, is_open=False)
    watch.interrupt(5)
    verdicts = [watch.judge(now, ends_at=100, planned_at=0, completed=0) for now in (14, 15, 17)]
    assert verdicts == [Verdict.CONTINUE, Verdict.STOP, Verdict.ABANDON]


def test_run_without_a_duration_continues_while_it_progresses_or_thinks() -> None:
    watch = HangWatch(10, is_open=False)
    assert watch.judge(100, ends_at=inf, planned_at=0, completed=1) is Verdict.CONTINUE
    assert watch.judge(230, ends_at=inf, planned_at=200, completed=1) is Verdict.CONTINUE
    assert watch.judge(232, ends_at=inf, planned_at=200, completed=1) is Verdict.ABANDON


@pytest.mark.slow
@pytest.mark.parametrize(("place", "limit"), [("perform", {"duration_s": 1}), ("make", {"count": 4})])
def test_stuck_thread_is_reported_beside_the_other_results(scenario: str, place: str, limit: dict) -> None:
    plan = Plan(clients=1, threads=2, **limit)
    report = runner.run_scenario(plan, scenario, "", options={"place": place}, timeout_s=0.1)
    [tally] = report.clients[0].tallies.values()
    [failure] = tally.failures
    assert tally.requests > 0 and (failure.kind, failure.count) == ("ScenarioHung", 1)
    assert "stuck.py:" in str(failure)


@pytest.mark.slow
def test_frozen_client_process_ends_the_run(scenario: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "FROZEN_S", 1.0)
    monkeypatch.setattr("loadgen.clients.STOP_WITHIN_S", 0.1)
    with pytest.raises(RunError, match="holds the GIL"):
        runner.run_scenario(Plan(clients=1, count=1), scenario, "", options={"place": "gil"}, timeout_s=0.1)
