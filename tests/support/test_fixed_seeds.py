"""The failures that `make fuzz` has found stay fixed."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fuzz import PYTEST_FLAGS, ROOT, recorded, run_python

PYTEST = ("-m", "pytest", *PYTEST_FLAGS)
REPLAY = "tests/support/test_fixed_seeds.py"
PLANTED = """
import os
from hypothesis import given, strategies

def test_is_not_randomized():
    assert False

@given(strategies.integers())
def test_planted(number):
    with open("examples", "a") as file:
        print(number, file=file)
    assert os.environ["DWS_TEST_SEED"] == "1" or abs(number) < 1000
"""
RECORDED = [
    pytest.param(int(seed), test, marks=[pytest.mark.slow] if speed == "slow" else [])
    for seed, speed, test in recorded()
]


@pytest.mark.parametrize(("seed", "test"), RECORDED)
def test_recorded_seed_passes(seed: int, test: str) -> None:
    status, output = run_python([*PYTEST, test], seed, timeout_s=540)
    assert status == 0, output


@pytest.mark.slow
def test_planted_bug_is_recorded_and_replayed_with_the_same_examples(tmp_path: Path) -> None:
    tests, examples = tmp_path / "tests", tmp_path / "examples"
    (tests / "support").mkdir(parents=True)
    for name in ("pyproject.toml", "tests/conftest.py", "tests/support/fuzz.py", REPLAY):
        shutil.copy(ROOT / name, tmp_path / name)
    (tests / "support/fixed_seeds.txt").touch()
    (tests / "test_planted.py").write_text(PLANTED)

    def examples_of_failing(*arguments: str) -> str:
        examples.write_text("")
        assert subprocess.call([sys.executable, "-P", *arguments], cwd=tmp_path) == 1
        return examples.read_text()

    found = examples_of_failing("tests/support/fuzz.py", "300", "tests/test_planted.py")
    _, *line = (tests / "support/fixed_seeds.txt").read_text().split()
    assert line == ["fast", "tests/test_planted.py::test_planted"]
    assert examples_of_failing(*PYTEST, f"{REPLAY}::test_recorded_seed_passes") == found
