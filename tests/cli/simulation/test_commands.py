"""dws sim fuzz, replay and scale: what they print, their exit codes, and what they refuse."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from dws.cli import main
from dws.sim.fuzz import BROKEN, CRASH, NO_CONVERGENCE, RunResult
from tests.support.launcher.commands import finish, spawn_dws

Told = tuple[int, str, str]


@pytest.fixture
def sim(capsys: pytest.CaptureFixture[str]) -> Callable[..., Told]:
    def call(*words: str) -> Told:
        with pytest.raises(SystemExit) as ended:
            main(["sim", *words])
        told = capsys.readouterr()
        return int(ended.value.code or 0), told.out, told.err

    return call


def test_fuzz_prints_the_seed_range_and_a_summary(sim: Callable[..., Told]) -> None:
    status, out, _ = sim("fuzz", "--seeds", "3", "--start", "40", "--seconds", "1")
    first, last = out.splitlines()
    assert status == 0 and first == "seeds 40 to 42 in this process; reproduce with --start 40"
    assert last.startswith("3 ok; ") and "simulated seconds" in last


def test_fuzz_starts_at_a_random_seed_by_default(sim: Callable[..., Told]) -> None:
    starts = {
        sim("fuzz", "--seeds", "1", "--seconds", "1", "--faults", "none")[1].split()[1] for _ in range(2)
    }
    assert len(starts) > 1


@pytest.mark.slow
def test_fuzz_runs_all_seeds_with_parallel_jobs_or_json_lines(sim: Callable[..., Told]) -> None:
    words = ["fuzz", "--seeds", "3", "--start", "60", "--seconds", "2"]
    status, out, _ = sim(*words, "--jobs", "2")
    assert status == 0 and "in 2 processes" in out and "\n3 ok; " in out
    status, out, _ = sim(*words, "--lines")
    assert status == 0 and [json.loads(line)["seed"] for line in out.splitlines()] == [60, 61, 62]


@pytest.mark.parametrize(("kind", "status"), [(BROKEN, 10), (NO_CONVERGENCE, 11), (CRASH, 12)])
def test_fuzz_reports_a_failure_with_its_replay_command(
    sim: Callable[..., Told], monkeypatch: pytest.MonkeyPatch, kind: str, status: int
) -> None:
    def fails(seed: int, options: Any, **_: Any) -> RunResult:
        bad = seed == 51
        return RunResult(
            seed, kind if bad else "ok", "the reason" if bad else "", 1.5, 99, "d1ge57", log=["a line"]
        )

    monkeypatch.setattr("dws.cli.simulation.fuzz.run", fails)
    flags = ("--servers", "3", "--faults", "crash,pause")
    code, out, _ = sim("fuzz", "--seeds", "9", "--start", "50", *flags)
    assert code == status
    assert f"seed 51: {kind.upper()}: the reason" in out
    assert "at 1.500 s, event 99, digest d1ge57" in out and "servers=3" in out
    assert "dws sim replay 51 --servers 3 --faults crash,pause --trace" in out
    assert f"1 ok, 1 {kind}; " in out, "it stops there"
    code, out, _ = sim("fuzz", "--seeds", "9", "--start", "50", "--all")
    assert code == status and f"8 ok, 1 {kind}; " in out
    code, out, _ = sim("replay", "51")
    assert code == status and f"{kind}: the reason" in out and "  a line" in out and "digest d1ge57" in out


def test_interrupted_fuzz_reports_the_completed_seeds(
    sim: Callable[..., Told], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(seed: int, options: Any, **_: Any) -> RunResult:
        if seed == 53:
            raise KeyboardInterrupt
        return RunResult(seed, "ok", "", 1.5, 99, "d1ge57")

    monkeypatch.setattr("dws.cli.simulation.fuzz.run", interrupted)
    code, out, _ = sim("fuzz", "--seeds", "9", "--start", "50")
    assert code == 130 and "3 ok; " in out


def test_replay_prints_the_options_first_and_the_digest_last(sim: Callable[..., Told]) -> None:
    status, out, _ = sim("replay", "5", "--seconds", "2")
    again = sim("replay", "5", "--seconds", "2")
    assert (status, out) == again[:2] and status == 0
    first, *_, last = out.splitlines()
    assert first.startswith("seed 5: servers=") and " seconds=2 " in first
    assert last.startswith("digest ") and len(last.split()[1]) == 32


def test_replay_with_trace_prints_the_messages(sim: Callable[..., Told]) -> None:
    status, out, _ = sim("replay", "5", "--seconds", "1", "--trace")
    assert status == 0 and out.count(" → ") > 50


def test_scale_prints_one_line_per_stage(sim: Callable[..., Told]) -> None:
    status, out, _ = sim("scale", "--servers", "12", "--pages", "200", "--seconds", "1", "--clients", "2")
    assert status == 0
    assert [line.split()[0] for line in out.splitlines()] == ["start", "work", "repair"]
    assert "12 servers with 200 pages are in sync" in out


@pytest.mark.slow
@pytest.mark.parametrize(("regions", "killed"), [("2", 6), pytest.param("3", 4, marks=pytest.mark.release)])
def test_scale_loses_no_page_when_a_region_fails(sim: Callable[..., Told], regions: str, killed: int) -> None:
    """The work is so long that clients drain servers."""
    status, out, _ = sim("scale", "--servers=12", "--pages=200", "--seconds=15", "--regions", regions)
    assert status == 0, out
    assert f"after {killed} servers were killed" in out and out.splitlines()[-1].startswith("apart ")


def test_scale_without_regions_loses_pages_when_four_servers_fail(sim: Callable[..., Told]) -> None:
    status, out, _ = sim("scale", "--servers", "12", "--pages", "200", "--clients", "2", "--kill", "4")
    assert status == 10 and "pages had all their copies on the servers that were killed" in out


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("flags", "size"),
    [
        (["--servers=60", "--pages=3000"], "60 servers with 3,000 pages"),
        pytest.param([], "1,000 servers with 100,000 pages", marks=pytest.mark.release),
    ],
)
def test_scale_syncs_and_repairs_a_large_cluster(flags: list[str], size: str) -> None:
    assert f"{size} are in sync" in finish(spawn_dws("sim", "scale", *flags)).stdout


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (
            ["fuzz", "--servers", "3", "--copies", "4"],
            "--copies: must not exceed the number of servers (3), got 4",
        ),
        (["fuzz", "--seeds", "0"], "--seeds"),
        (["fuzz", "--seeds", "many"], "--seeds"),
        (["fuzz", "--start", "-1"], "--start"),
        (["fuzz", "--jobs", "0"], "--jobs"),
        (["fuzz", "--faults", "crash,fire"], "unknown fault 'fire'"),
        (["fuzz", "--faults", ""], "unknown fault ''"),
        (["fuzz", "--policy", "best"], "--policy: unknown policy 'best'; choose from least-load"),
        (["fuzz", "--seconds", "nan"], "--seconds"),
        (["fuzz", "--fault-every", "0"], "--fault-every"),
        (["fuzz", "--speed", "9"], "--speed"),
        (["fuzz", "7"], "unexpected extra argument"),
        (["replay"], "Missing argument"),
        (["replay", "-1"], "-1"),
        (["replay", "3", "--copies", "9", "--servers", "2"], "--copies"),
        (["scale", "--servers", "2"], "--kill"),
        (["scale", "--servers", "5000"], "--servers"),
        (["scale", "--pages", "0"], "--pages"),
        (["scale", "--regions", "0"], "--regions"),
        (["fuzz", "--places", "racks"], "--places: must be one of none, hosts, regions, rooms, got 'racks'"),
        (["scale", "--copies", "3", "--servers", "2"], "--copies"),
        (["nothing"], "nothing"),
    ],
)
def test_invalid_argument_is_named_in_a_usage_error(
    sim: Callable[..., Told], words: list[str], says: str
) -> None:
    status, out, err = sim(*words)
    assert status == 2 and out == ""
    assert says in err and err.startswith("dws: error: ")


@pytest.mark.parametrize("command", ["fuzz", "replay", "scale"])
def test_help_has_examples_and_exit_codes(sim: Callable[..., Told], command: str) -> None:
    status, out, _ = sim(command, "--help")
    assert status == 0 and "Examples:" in out and f"dws sim {command}" in out
    assert "exit code" in " ".join(out.lower().split())
