"""One thread of load: its requests, when they start, what is counted of them.

What lives here: the thread, and the loop that is measured for scenarios that perform one request at a time.
What must not: what a request is (scenarios), several under way at once (pipeline), the process around the
threads (worker).
"""

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Any, Final

from loadgen.counting import Counts
from loadgen.http_loop import HttpLoad, HttpLoop
from loadgen.http_scenario import HttpScenario
from loadgen.measured import Drops, UrlResult
from loadgen.pipeline import Pipeline
from loadgen.plan import WARM, Kind, kinds
from loadgen.router_scenario import RouterScenario
from loadgen.scenarios import THINKING, NotSent, Scenario
from loadgen.shared import Shared
from loadgen.talk import Work
from loadgen.traces import Recorder

#: A run without a duration has no deadline. It is stuck once nothing has happened for this many timeouts.
STALLED_TIMEOUTS: Final = 3
#: The time that threads get to finish after they were told to stop, which also ends their think time.
_STOP_S: Final = 2.0


class ScenarioHung(Exception):
    """A thread was still in the scenario's code when its run had to end."""


class Verdict(Enum):
    CONTINUE = auto()
    STOP = auto()
    ABANDON = auto()


class HangWatch:
    """Decides when a client process stops waiting for its threads.

    The built-in scenarios apply the timeout themselves. A custom one may block forever, and Python cannot
    stop a thread. A client process therefore abandons such threads, and reports what was measured.
    """

    def __init__(self, timeout_s: float, *, is_open: bool) -> None:
        self._timeout_s = timeout_s
        # With open-loop load, the last request may start one timeout late.
        self._overrun_s = 2 * timeout_s if is_open else timeout_s
        self._stop_at = self._abandon_at = inf
        self._completed = 0
        self._progress_at = -inf

    def interrupt(self, now: float) -> None:
        """Record that the run was told to end early."""
        self._stop_at = min(self._stop_at, now + self._timeout_s)

    def judge(self, now: float, *, ends_at: float, planned_at: float, completed: int) -> Verdict:
        """Return what to do with the unfinished threads.

        Args:
            ends_at: The end of the run's duration, or infinity.
            planned_at: The latest time until which a thread waits on purpose.
            completed: The number of requests that have succeeded or failed.
        """
        if completed != self._completed:
            self._completed, self._progress_at = completed, now
        stalled_at = max(self._progress_at, planned_at) + STALLED_TIMEOUTS * self._timeout_s
        if ends_at == inf and now >= stalled_at + _STOP_S:
            # Stopping the threads first could end the run short of its count without any failure.
            return Verdict.ABANDON
        if now < min(self._stop_at, ends_at + self._overrun_s):
            return Verdict.CONTINUE
        self._abandon_at = min(self._abandon_at, now + _STOP_S)
        return Verdict.ABANDON if now >= self._abandon_at else Verdict.STOP


class LoadThread(threading.Thread):
    """Opens its scenario, waits for the start, makes its requests. Results are read once it has finished."""

    def __init__(self, thread: int, work: Work, shared: Shared, scenario: Callable[[], Scenario]) -> None:
        super().__init__(name=f"load-{thread}")
        self.prepared = threading.Event()
        self.finished = threading.Event()
        """All is counted; what follows is `Shared.release`, and the end of the scenario."""
        self.fault: Exception | None = None
        self.counts = Counts(shared)
        self.served: Counter[str] = Counter()
        self.statuses: Counter[int] = Counter()
        """Plain HTTP: answers by their status."""
        self.drops: Drops | None = None
        self.urls: list[UrlResult] = []
        self.ended_s = 0.0
        self.thought_s = 0.0
        self.is_abandoned = False
        self._performing: tuple[Kind, float] | None = None
        self._thread = thread
        self._work = work
        self._shared = shared
        self._open = scenario
        self._warm_kinds = kinds(work.plan, work.client, thread, WARM)
        self._kinds = kinds(work.plan, work.client, thread)
        self._served_before: Counter[str] | None = None
        self._recorder: Recorder | None = None

    def run(self) -> None:
        THINKING.sleep = lambda for_s: self._shared.sleep_until(time.monotonic() + for_s)
        try:
            scenario = self._open()
            if self._work.record:
                self._recorder = Recorder(self._work.record, self._work.plan, self._work.client, self._thread)
        except Exception as error:
            self.fault = error
            self.finished.set()
            return
        finally:
            self.prepared.set()
        try:
            self._shared.go.wait()
            if self._shared.sleep_until(self._shared.begins_s()):
                self._drive(scenario)
            self.ended_s = time.monotonic()
            self._sum_up(scenario)
        except Exception as error:
            self.fault = error  # of the generator, not of a request: the run is void
        finally:
            if self._recorder:
                self._recorder.close()
            self.finished.set()
            self._shared.release.wait()
            scenario.close()

    def abandon(self) -> None:
        """Count this thread's request as failed, and treat the thread as finished."""
        self.is_abandoned = True
        now_s = time.monotonic()
        kind, begun_s = self._performing or (next(self._kinds), now_s)
        frame = sys._current_frames().get(self.ident or 0)
        place = f" at {frame.f_code.co_filename}:{frame.f_lineno}" if frame else ""
        text = f"no return within {self._work.timeout_s:g} s (--timeout); the thread was abandoned{place}"
        # The wait for this thread must not lower the rates of the whole run.
        ends_s = self._shared.ends_s()
        self.ended_s = max(self._shared.start_s, ends_s if now_s >= ends_s else begun_s)
        self.counts.has_failed(kind, min(begun_s, self.ended_s), self.ended_s, ScenarioHung(text))
        self.counts.close()
        self.finished.set()

    def _drive(self, scenario: Scenario) -> None:
        is_open, is_paced = self._shared.plan.is_open, self._shared.plan.is_paced
        if self._work.requests:
            assert isinstance(scenario, HttpLoad)
            loop = HttpLoop(self._work, self._shared, self.counts, scenario)
            (loop.open if is_open else loop.paced if is_paced else loop.closed)()
            self.statuses, self.drops = loop.statuses, loop.drops
            self.urls = loop.urls.results() if loop.urls else []
            return
        if isinstance(scenario, RouterScenario):
            pipeline = Pipeline(self._work, self._thread, self._shared, self.counts, scenario)
            (pipeline.open if is_open else pipeline.paced if is_paced else pipeline.closed)()
        else:
            (self._open_load if is_open else self._paced_load if is_paced else self._closed_load)(scenario)

    def _sum_up(self, scenario: Scenario) -> None:
        self.counts.close()
        self.thought_s = THINKING.total_s
        if self._served_before is not None:
            self.served = Counter(scenario.served) - self._served_before
            if isinstance(scenario, HttpScenario):
                self.drops = scenario.drops

    # -- one request at a time ------------------------------------------------------------------

    def _closed_load(self, scenario: Scenario) -> None:
        shared, clock = self._shared, time.monotonic
        while not shared.stopped and clock() < shared.start_s:
            self._uncounted(scenario)
        self._begin_counting(scenario)
        ends_s = shared.ends_s()
        for _ in shared.turns(self._thread):
            kind = next(self._kinds)
            request = scenario.make(kind)
            begun_s = clock()
            if shared.stopped or begun_s >= ends_s:
                return
            self._perform(scenario, kind, request, begun_s)

    def _paced_load(self, scenario: Scenario) -> None:
        for is_counted in self._shared.paced_turns(self._thread):
            if not is_counted:
                self._uncounted(scenario)
                continue
            if self._served_before is None:
                self._begin_counting(scenario)
            kind = next(self._kinds)
            request = scenario.make(kind)
            self._perform(scenario, kind, request, time.monotonic())

    def _open_load(self, scenario: Scenario) -> None:
        shared = self._shared
        ends_s, is_warm = shared.ends_s(), True
        for due_s in shared.arrivals():
            moment_s = shared.start_s + due_s
            if moment_s >= ends_s or shared.stopped:
                return
            if due_s < 0:
                if shared.sleep_until(moment_s):
                    self._uncounted(scenario)
                continue
            if is_warm:
                is_warm = False
                self._begin_counting(scenario)
            kind = next(self._kinds)
            request = scenario.make(kind)
            if not shared.sleep_until(moment_s):
                return
            late_s = time.monotonic() - moment_s
            if late_s > self._work.timeout_s:
                # So that a rate beyond what is possible does not go on for ever.
                text = (
                    f"no thread became free within {self._work.timeout_s:g} s of the request's scheduled "
                    "start"
                )
                self.counts.has_failed(kind, moment_s, time.monotonic(), NotSent(text))
            else:
                self.counts.late.record(late_s)
                self._perform(scenario, kind, request, moment_s)

    def _perform(self, scenario: Scenario, kind: Kind, request: Any, begun_s: float) -> None:
        thought_s = THINKING.total_s
        self._performing = kind, begun_s
        try:
            done = scenario.perform(request)
        except Exception as error:
            self.counts.has_failed(kind, begun_s, time.monotonic(), error)
        else:
            self.counts.succeeded(kind, begun_s + (THINKING.total_s - thought_s), time.monotonic(), done)
        self._performing = None
        if self._recorder:
            self._recorder.note(begun_s - self._shared.start_s, kind, request)

    def _uncounted(self, scenario: Scenario) -> None:
        """A request of the warm-up."""
        request = scenario.make(next(self._warm_kinds))
        try:
            scenario.perform(request)
        except Exception:
            pass  # what fails now is no figure of the run

    def _begin_counting(self, scenario: Scenario) -> None:
        self.counts.begin()
        THINKING.total_s = 0.0
        THINKING.drawn.seed(f"{self._work.plan.seed}/{self._work.client}/{self._thread}/thinking")
        self._served_before = Counter(scenario.served)
        scenario.restart()
