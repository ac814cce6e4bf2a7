"""The simulator finds bugs that are planted in the production code, and accepts the code without them."""

import os
import subprocess
import sys

import pytest

from dws.sim.environment.options import drawn
from dws.sim.fuzz import OK, run
from tests.sim.planted import PLANTED, ROOT, broken
from tests.sim.scenarios import SCENARIOS
from tests.support.seeds import seeds


@pytest.mark.slow
@pytest.mark.parametrize("check", PLANTED)
def test_check_finds_its_planted_bug(check: str) -> None:
    command = [sys.executable, ROOT / "tests/sim/planted.py", check]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


@pytest.mark.parametrize("check", PLANTED)
def test_planted_bug_still_applies_to_the_source_code(check: str) -> None:
    compile(broken(PLANTED[check]), PLANTED[check].module, "exec")


@pytest.mark.slow
@pytest.mark.parametrize("number", seeds(1, release=2))
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name])
def test_scenario_passes_without_a_planted_bug(name: str, number: int) -> None:
    scenario = SCENARIOS[name]
    options = drawn(number, **{"balancers": 1, "apps": 0, "holders": 0, "callers": 0, **scenario.said})
    result = run(number, options, prepare=scenario.prepare)
    assert result.kind == OK, result.text
