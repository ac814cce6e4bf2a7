"""Sites stay up through an operator's ordinary troubles. See drill.py for how to repeat a draw."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.troubles.drill import ISOLATED
from tests.cluster.troubles.visitors import SECRET, Page, Response, protected_problem, public_problem

PAGE = Page("www.test", "/")


def run_drill(directory: Path, arguments: str) -> None:
    if not shutil.which("ip") or subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("the drill needs root and iproute2")
    command = [sys.executable, "-P", Path(__file__).with_name("run.py"), directory, *arguments.split()]
    subprocess.run(command, check=True)


@pytest.mark.slow
def test_second_host_serves_sites_while_the_first_reboots(tmp_path: Path) -> None:
    """Only the full draws check the waits, because this test must also pass on an overloaded machine."""
    run_drill(tmp_path, "--hosts 2 --names --max-wait inf first_host_reboots")


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "draw", ["1 --seed 1", "2 --seed 2", "2 --seed 3 --names", "3 --seed 4", "3 --seed 5 --names"]
)
def test_sites_stay_up_through_all_troubles(tmp_path: Path, draw: str) -> None:
    run_drill(tmp_path, f"--hosts {draw}")


@pytest.mark.parametrize(
    ("response", "is_problem"),
    [
        (Response(200, PAGE.content, is_last_known=True, wait_s=2.9), False),
        (Response(200, PAGE.content, wait_s=3.1), True),
        (Response(200, b"another page"), True),
        (Response(503, b""), True),
    ],
)
def test_drill_reports_failed_and_slow_visits(response: Response, is_problem: bool) -> None:
    assert bool(public_problem(PAGE, response)) == is_problem


@pytest.mark.parametrize(
    ("response", "signs_in", "is_problem"),
    [
        (Response(200, SECRET), True, False),
        (Response(503, b""), False, False),
        (Response(200, SECRET), False, True),
        (Response(200, SECRET, is_last_known=True), True, True),
    ],
)
def test_drill_reports_leaks(response: Response, signs_in: bool, is_problem: bool) -> None:
    assert bool(protected_problem(response, signs_in)) == is_problem
