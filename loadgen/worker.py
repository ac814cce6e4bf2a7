"""One client process: its threads, and what they measured.

What lives here: the team of threads, finding its scenario, and `main`, which the runner executes as
`python -m loadgen worker`. What must not: choosing what to do (plan), a request
(scenarios), the measured loop (threads), merging and judging (report), printing for
people: what was standard output is the runner's pipe, and talk.py says what goes over it.

A worker whose standard input ends, stops: it does not outlive its runner.
"""

import gc
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Final

import msgspec
import zmq

from loadgen.counting import one_line, tally_of
from loadgen.histogram import Histogram, merged
from loadgen.http_loop import open_load
from loadgen.http_scenario import open_http
from loadgen.measured import ClientResult, Tally, merge_drops
from loadgen.plan import Kind
from loadgen.scenarios import OneClient, Scenario, Turns, open_pages
from loadgen.shared import NAP_S, Shared
from loadgen.talk import Fault, Finished, Lines, Progress, Ready, Said, Work
from loadgen.threads import HangWatch, LoadThread, Verdict
from patterns.zeromq.process import prepare_process

#: How long a thread that was woken waits for one that computes, at most; Python's own is 5 ms.
SWITCH_INTERVAL_S: Final = 0.0005
PROGRESS_EVERY_S: Final = 0.5
RELEASED_WITHIN_S: Final = 10.0


class Team:
    """The threads of this process."""

    def __init__(self, work: Work, scenario: Callable[[Work, int], Scenario]) -> None:
        self._work = work
        self._shared = Shared(work.plan, work.client)
        self._prepared_in_s = 0.0
        self._hangs = HangWatch(work.timeout_s, is_open=work.plan.is_open)
        self._threads = [
            LoadThread(number, work, self._shared, partial(scenario, work, number))
            # One thread has all connections of plain HTTP.
            for number in range(1 if work.requests else work.plan.threads)
        ]

    def prepare(self) -> Exception | None:
        """Start the threads and wait until each is connected; what kept one from it, if anything did."""
        began_s = time.monotonic()
        for thread in self._threads:
            thread.start()
        for thread in self._threads:
            thread.prepared.wait()
        self._prepared_in_s = time.monotonic() - began_s
        gc.collect()
        gc.freeze()
        return self.fault()

    def fault(self) -> Exception | None:
        """The first that kept a thread from its work."""
        return next((thread.fault for thread in self._threads if thread.fault), None)

    def go(self, start_s: float) -> None:
        """Count from this moment of the clock on; the warm-up comes before it."""
        self._shared.start_s = start_s
        self._shared.go.set()

    def stop(self) -> None:
        """End soon: no request is started any more, those under way are waited for."""
        self._shared.stopped = True
        self._hangs.interrupt(time.monotonic())
        self._shared.go.set()

    def is_working(self) -> bool:
        return not all(thread.finished.is_set() for thread in self._threads)

    def wait(self) -> None:
        """Until all have finished. Their connections are still open."""
        for thread in self._threads:
            while not thread.finished.wait(NAP_S):
                self.end_if_hung()

    def end_if_hung(self) -> None:
        """Stop or abandon the threads of a custom scenario that has run out of time."""
        shared = self._shared
        if not self._work.scenario or not shared.start_s:
            return
        progress = self.progress()
        verdict = self._hangs.judge(
            time.monotonic(), ends_at=shared.ends_s(), planned_at=max(shared.start_s, shared.planned_s),
            completed=progress.requests + progress.failed,
        )  # fmt: skip
        if verdict is not Verdict.CONTINUE:
            self.stop()
        if verdict is Verdict.ABANDON:
            for thread in self._threads:
                if not thread.finished.is_set():
                    thread.abandon()

    def has_abandoned(self) -> bool:
        return any(thread.is_abandoned for thread in self._threads)

    def join(self) -> None:
        """Until all have ended."""
        self.wait()
        self._shared.release.set()
        for thread in self._threads:
            if not thread.is_abandoned:
                thread.join()

    def progress(self) -> Progress:
        # Read while the threads count: each figure is a moment old, none is torn.
        measured = [one for thread in self._threads for one in list(thread.counts.measured.values())]
        return Progress(
            sum(one.requests for one in measured),
            sum(one.pages for one in measured),
            sum(one.failed for one in measured),
        )

    def result(self) -> ClientResult:
        """After `wait`."""
        found: list[Kind] = sorted({kind for thread in self._threads for kind in thread.counts.measured})
        shared = self._shared
        ended_s = max(thread.ended_s for thread in self._threads)
        elapsed_s = max(0.0, ended_s - shared.start_s) if found else 0.0
        served: Counter[str] = Counter()
        statuses: Counter[int] = Counter()
        for thread in self._threads:
            served.update(thread.served)
            statuses.update(thread.statuses)
        return ClientResult(
            client=self._work.client,
            elapsed_s=elapsed_s,
            cpu_s=0.0 if shared.cpu_s is None else time.process_time() - shared.cpu_s,
            tallies={kind: self._tally(kind) for kind in found},
            served=dict(served),
            statuses={str(status): count for status, count in sorted(statuses.items())},
            late=self._late().to_plain() if shared.plan.is_open else None,
            thought_s=sum(thread.thought_s for thread in self._threads),
            intervals=shared.series().intervals(),
            turnaround_s=self._prepared_in_s + elapsed_s if found else 0.0,
            drops=merge_drops(thread.drops for thread in self._threads),
            urls=[result for thread in self._threads for result in thread.urls],
        )

    def _late(self) -> Histogram:
        return merged(thread.counts.late for thread in self._threads)

    def _tally(self, kind: Kind) -> Tally:
        measured = [
            thread.counts.measured[kind] for thread in self._threads if kind in thread.counts.measured
        ]
        return tally_of(measured)


class _Pipe:
    """To the runner. Scenarios of one's own may print: that goes to standard error."""

    def __init__(self) -> None:
        output = sys.stdout.fileno()
        self._file = os.fdopen(os.dup(output), "wb")
        os.dup2(sys.stderr.fileno(), output)

    def say(self, message: Said) -> None:
        """One line; if there is no runner any more, nobody is left to be told."""
        try:
            self._file.write(msgspec.json.encode(message) + b"\n")
            self._file.flush()
        except BrokenPipeError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), self._file.fileno())


def main() -> int:
    """The process that the runner executes: 0 if it measured, 1 if it could not start."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    prepare_process()
    commands = Lines(sys.stdin.fileno())
    line = commands.next(timeout_s=60.0)
    if line is None:
        return 1
    # The context, and with it the I/O thread, is one for all threads: an I/O thread for each took a fifth
    # more CPU a request.
    with zmq.Context() as context:
        work = msgspec.json.decode(line, type=Work)
        return _work(commands, _Pipe().say, Team(work, _scenario_of(work, context)))


def _scenario_of(work: Work, context: "zmq.Context[zmq.Socket[bytes]]") -> Callable[[Work, int], Scenario]:
    turns = Turns(work) if work.rounds else None
    if work.requests:
        return open_load
    if work.http:
        return partial(open_http, turns)
    if not work.scenario:
        return OneClient(context, turns).open if work.plan.one_client else partial(open_pages, context, turns)

    lock = threading.Lock()
    found: list[Callable[..., Scenario]] = []

    def opened(work: Work, thread: int) -> Scenario:
        with lock:  # a file is loaded once
            if not found:
                found.append(find_scenario(work.scenario))
        return found[0](work, thread, context)

    return opened


def _work(commands: Lines, say: Callable[[Said], None], team: Team) -> int:
    fault = team.prepare()
    if fault:
        team.stop()
    else:
        say(Ready())
        _obey(commands, say, team)
        team.wait()
        fault = team.fault()
    say(Fault(type(fault).__name__, one_line(fault)) if fault else Finished(team.result()))
    if not fault:
        _until_released(commands)
    team.join()
    status = 1 if fault else 0
    if team.has_abandoned():
        os._exit(status)  # a normal exit would wait for the abandoned threads and their sockets
    return status


def _until_released(commands: Lines) -> None:
    """Until the runner has ended its side, when it has looked at the cluster's nodes once more."""
    deadline = time.monotonic() + RELEASED_WITHIN_S
    while not commands.ended and time.monotonic() < deadline:
        commands.next(NAP_S)


def _obey(commands: Lines, say: Callable[[Said], None], team: Team) -> None:
    """Until the threads have ended: what the runner says, and progress in between."""
    progress_s = time.monotonic() + PROGRESS_EVERY_S
    while team.is_working():
        line = commands.next(NAP_S)
        if commands.ended or line == b"stop" or team.fault():
            team.stop()
            return
        if line is not None and line.startswith(b"go "):
            team.go(float(line[3:]))
        team.end_if_hung()
        if time.monotonic() >= progress_s:
            say(team.progress())
            progress_s += PROGRESS_EVERY_S


def find_scenario(named: str) -> Callable[..., Scenario]:
    """What makes the scenario that `my.py`, `my.py:Name` or `package.module:Name` names. ImportError if it is
    not there, and whatever the file itself raises."""
    if named.endswith(".py"):
        return _only_scenario(_import_file(Path(named)), named)
    module, _, name = named.rpartition(":")
    if module.endswith(".py"):
        found = _import_file(Path(module))
    else:
        # Last: nothing that lies there may shadow a module that others import.
        sys.path.append(os.getcwd())
        found = import_module(module)
    try:
        made: Callable[..., Scenario] = getattr(found, name)
    except AttributeError:
        raise ImportError(f"{module} does not define {name}") from None
    return made


def _only_scenario(module: ModuleType, path: str) -> Callable[..., Scenario]:
    found = [
        one
        for one in vars(module).values()
        if isinstance(one, type) and issubclass(one, Scenario) and one.__module__ == module.__name__
    ]
    if len(found) != 1:
        names = ", ".join(one.__name__ for one in found) or "none"
        raise ImportError(
            f"{path} must define exactly one Scenario class (found: {names}); select one with {path}:NAME"
        )
    return found[0]


def _import_file(path: Path) -> ModuleType:
    # Not its stem alone: a file may be called random.py.
    name = f"scenario_{path.stem}"
    spec = spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python module")
    sys.path.append(str(path.resolve().parent))  # for what lies beside it; last, as above
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
