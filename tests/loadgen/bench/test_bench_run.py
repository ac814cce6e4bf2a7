"""The bench as a process, with its clusters and peers: a small run, and one that is interrupted."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support import waiting

pytestmark = pytest.mark.slow


@contextmanager
def running(*arguments: str) -> "Iterator[subprocess.Popen[str]]":
    command = [sys.executable, "-m", "loadgen", "bench", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        yield process


def commands(program: psutil.Process) -> list[list[str]]:
    """Of all that it has started."""
    found = []
    for one in program.children(recursive=True):
        with suppress(psutil.Error):  # it has ended
            found.append(one.cmdline())
    return found


def small(data: Path, *more: str) -> list[str]:
    return ["--small", "--rounds", "1", "--seconds", "0.3", "--data", str(data), *more]


def test_small_run_measures_all_selected_keys_and_is_marked_unreliable(tmp_path: Path) -> None:
    made = tmp_path / "bench.json"
    keys = ["tasks-read", "tasks-put"]
    only = [word for key in sorted(keys) for word in ("--only", key)]
    # Long enough for each to get something done on a machine that is busy.
    files = ["--json", str(made), "--html", str(tmp_path / "bench.html")]
    with running(*small(tmp_path, *only, *files, "--seconds", "2")) as process:
        out, err = process.communicate(timeout=300)
    assert process.returncode == 4, err
    assert "UNRELIABLE RESULTS" in out and "small: --small uses reduced" in out
    result = json.loads(made.read_text("utf-8"))
    by_key = {one["key"]: one for one in result["series"]}
    assert [one["key"] for one in result["series"]] == keys, "the order of the flags does not matter"
    assert all(
        len(one["rates"]) == 1 and one["rates"][0] > 0 and not one["bad"] for one in by_key.values()
    ), by_key
    assert not result["believed"] and all(one["ratio"] is None for one in result["outcomes"])
    assert {path.name for path in tmp_path.iterdir()} == {"bench.json", "bench.html"}


def test_interrupted_run_is_reported_and_leaves_no_processes_or_files(tmp_path: Path) -> None:
    # Nothing but the signal ends it: one measurement takes ten minutes.
    with running(*small(tmp_path, "--only", "tasks-read", "--json", "-", "--seconds", "600")) as process:
        program = psutil.Process(process.pid)
        waiting.until(
            lambda: any("loadgen.bench.driver" in name for name in commands(program)), "a measurement"
        )
        ours = program.children(recursive=True)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=60)
    assert process.returncode == 130, err
    result = json.loads(out)
    assert result["interrupted"] and not result["believed"]
    assert all(one["ratio"] is None for one in result["outcomes"])
    assert "interrupted after 0 complete rounds" in err
    assert ours and not [one for one in ours if one.is_running() and one.status() != psutil.STATUS_ZOMBIE]
    assert not list(tmp_path.iterdir())


def test_a_missing_program_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with running(*small(tmp_path, "--only", "everyday-commands")) as process:
        out, _ = process.communicate(timeout=60)
    assert process.returncode == 4
    assert "! missing: s5cmd (conda-forge package s5cmd)" in out
