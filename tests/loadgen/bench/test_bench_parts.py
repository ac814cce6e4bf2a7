"""The bench's parts: who counts as somebody else, what --only means, what weed says."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from loadgen.bench import callers, table
from loadgen.bench.bench import ALL_STAGES
from loadgen.bench.figures import Machine, Result
from loadgen.bench.peers import DriverFailed, Missing, parse_benchmark
from loadgen.bench.process_usage import family_cpu_s
from loadgen.bench.quiet import Looks, _Seen, descendants, others
from loadgen.bench.run import SMALL, Run, measure_round
from loadgen.cli import main

OWN, KERNEL = 100, 2


def seen(*rows: tuple[int, int, float]) -> dict[int, _Seen]:
    return {pid: _Seen(parent, f"p{pid}", cpu_s) for pid, parent, cpu_s in rows}


def test_descendants_are_found_at_any_depth() -> None:
    family = seen((1, 0, 0), (100, 1, 0), (101, 100, 0), (102, 101, 0), (7, 1, 0))
    assert descendants(family, OWN) == {100, 101, 102}


@pytest.mark.parametrize(
    ("before", "after", "found"),
    [
        ([(1, 0, 5.0)], [(1, 0, 6.5)], {"p1 (1)": 1.5}),
        # Ours, and what the kernel does, are nobody else's.
        ([(100, 1, 0.0), (101, 100, 0.0)], [(100, 1, 9.0), (101, 100, 9.0), (102, 101, 9.0)], {}),
        ([(2, 0, 0.0), (30, 2, 0.0)], [(2, 0, 1.0), (30, 2, 4.0)], {}),
        # One that began meanwhile counts as a whole.
        ([(1, 0, 1.0)], [(1, 0, 1.0), (9, 1, 0.5)], {"p9 (9)": 0.5}),
        # One that began and ended meanwhile is in its parent's time.
        ([(1, 0, 1.0)], [(1, 0, 1.7)], {"p1 (1)": pytest.approx(0.7)}),
        # Of one that ended, what it had before does not count again when its parent inherits it.
        ([(1, 0, 1.0), (9, 1, 50.0)], [(1, 0, 51.25)], {"p1 (1)": pytest.approx(0.25)}),
        ([(1, 0, 1.0), (8, 1, 3.0), (9, 8, 50.0)], [(1, 0, 54.5)], {"p1 (1)": pytest.approx(0.5)}),
    ],
)
def test_foreign_cpu_time_counts_only_other_processes_within_the_interval(
    before: list[tuple[int, int, float]], after: list[tuple[int, int, float]], found: object
) -> None:
    assert others(seen(*before), seen(*after), OWN) == found


def test_own_cpu_time_is_not_counted_as_foreign_load() -> None:
    looks = Looks()
    looks.begin()
    until_s = time.process_time() + 0.1
    while time.process_time() < until_s:
        pass
    found = looks.end()
    assert found.share >= 0
    assert not any("pytest" in name and cores > 0.5 for name, cores in found.busiest)


def test_only_option_selects_keys_and_groups_in_measurement_order() -> None:
    assert table.chosen(("weed-read", "tasks-read")) == ["tasks-read", "weed-read"]
    assert table.chosen(("reads",)) == ["tasks-read", "weed-read"]
    assert table.chosen(()) == list(table.ROUNDS)
    with pytest.raises(KeyError, match="lookup-2"):
        table.chosen(("tasks-read", "lookup-2"))


def test_every_selection_in_the_manual_exists() -> None:
    manual = (Path(__file__).parents[3] / "docs/reference/performance.md").read_text("utf-8")
    selections = re.findall(r"--only ([\w-]+)", manual)
    assert selections and all(table.chosen((selection,)) for selection in selections)


def test_every_goal_and_group_names_keys_that_are_measured() -> None:
    for goal in table.GOALS:
        assert goal.subject in table.ALL and (not goal.peer or goal.peer in table.ALL)
    assert {key for keys in table.GROUPS.values() for key in keys} <= set(table.ALL)
    staged = [key for keys, _ in ALL_STAGES for key in keys]
    assert sorted(staged) == sorted(table.ALL)
    assert len(table.goals_of(list(table.ALL))) == len(table.GOALS)
    assert not table.goals_of(["tasks-read"])


SAID = """
------------ Writing Benchmark ----------
Completed 564 of 5000 requests, 11.3% 564.0/s 2.2MB/s

Concurrency Level:      16
Time taken for tests:   4.708 seconds
Completed requests:      5000
Failed requests:        3
Total transferred:      20638306 bytes
Requests per second:    1061.99 [#/sec]
"""


def test_weed_benchmark_output_is_parsed_only_if_complete() -> None:
    found = parse_benchmark(SAID)
    assert found is not None
    assert (found.requests, found.failed, found.requests_per_s) == (5000, 3, 1061.99)
    assert parse_benchmark("cannot connect to master") is None
    assert parse_benchmark(SAID[: SAID.index("Requests per")]) is None


# -- a round ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_missing_peer_is_named_and_the_others_are_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def missing(*_: object, **__: object) -> None:
        raise Missing("weed (conda-forge package seaweedfs)")

    monkeypatch.setattr(callers, "SeaweedFS", missing)
    keys = ["tasks-read", "weed-write", "weed-read"]
    result = Result(Machine(2, "", "", 0.0), 0.2, 0, {}, [table.series_of(key) for key in keys])
    said: list[str] = []
    run = Run(result, keys, tmp_path, SMALL, said.append)
    measure_round(run, ALL_STAGES)
    measure_round(run, ALL_STAGES)
    assert result.missing == ["weed (conda-forge package seaweedfs)"]
    ours, write, read = result.series
    assert len(ours.rates) == 2 and not write.rates
    assert write.problem == read.problem == "missing: weed (conda-forge package seaweedfs)"
    assert "  missing: weed (conda-forge package seaweedfs)" in said
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--only", "lookup-2"], "--only lookup-2: unknown key or group; see `bench --help`"),
        (["--rounds", "0"], "--rounds"),
        (["--seconds", "0"], "--seconds"),
        (["--data", "/no/such/place"], "/no/such/place"),
    ],
)
def test_bench_usage_error_exits_with_2(
    arguments: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", *arguments]) == 2
    assert said in capsys.readouterr().err


def test_bench_refuses_an_unwritable_output_path(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "--only", "tasks-read", "--json", "/no/such/place.json"]) == 2
    assert "/no/such" in capsys.readouterr().err


def test_bench_help_lists_keys_exit_codes_and_examples(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "--help"]) == 0
    said = capsys.readouterr().out
    assert "tasks-read" in said and "unreliable results" in said and "Examples" in said


def test_cpu_time_includes_ended_children_and_fails_if_the_server_has_exited() -> None:
    own, before_s = [("us", os.getpid())], time.process_time()
    assert family_cpu_s(own) >= before_s
    it = subprocess.Popen([sys.executable, "-c", "import time\nwhile time.process_time() < 0.05: pass"])
    it.wait()
    assert family_cpu_s(own) >= before_s + 0.03
    with pytest.raises(DriverFailed, match="exited during the measurement"):
        family_cpu_s([("gone", it.pid)])
