"""Scenarios of one's own, found by the name of a file or module."""

import subprocess
import sys
from pathlib import Path

import pytest

from loadgen.clients import environment
from loadgen.worker import find_scenario

SCENARIO = """
from beside import ANSWER
from loadgen.scenarios import Done, Scenario

print("what it prints is not for the runner")

class Own(Scenario):
    def perform(self, request):
        return Done(bytes=len(ANSWER))
"""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current one, with modules that have the names of others."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "modules", {**sys.modules})
    monkeypatch.chdir(tmp_path)
    (tmp_path / "beside.py").write_text("ANSWER = b'yes'")
    (tmp_path / "random.py").write_text("raise RuntimeError('not the random that was wanted')")
    (tmp_path / "json.py").write_text(SCENARIO)
    return tmp_path


@pytest.mark.parametrize("named", ["json.py", "json.py:Own"])
def test_scenario_file_loads_even_if_named_like_a_standard_module(directory: Path, named: str) -> None:
    assert find_scenario(named)(None, 0, None).perform("download").bytes == 3


def test_scenario_module_is_found_in_the_current_directory(directory: Path) -> None:
    (directory / "own_module.py").write_text(SCENARIO)
    assert find_scenario("own_module:Own").__name__ == "Own"


@pytest.mark.parametrize(
    ("named", "said"),
    [
        ("json.py:Other", "json.py does not define Other"),
        ("beside.py", "found: none"),
        ("two.py", "found: Own, More"),
    ],
)
def test_missing_or_ambiguous_scenario_class_is_refused(directory: Path, named: str, said: str) -> None:
    (directory / "two.py").write_text(f"{SCENARIO}\nclass More(Own):\n    pass\n")
    with pytest.raises(ImportError, match=said):
        find_scenario(named)


def test_a_run_imports_nothing_else_from_the_current_directory(directory: Path) -> None:
    command = [sys.executable, "-P", "-m", "loadgen", "run", "--scenario", "json.py", "--count", "5"]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "All 10 requests succeeded" in done.stdout
