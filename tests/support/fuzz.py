"""`make fuzz`: try fresh seeds for a limited time, and append each failure to the list of fixed seeds.

    python -P tests/support/fuzz.py SECONDS [PYTEST ARGUMENTS]

Without pytest arguments, the simulator, the fast randomized tests and the test of feature pairs get a third
of the time each. Each part stops at its first failure, so that one bug does not fill the list. This module is
also the pytest plugin that selects the randomized tests and records their failures.
"""

import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

import pytest

FIXED_SEEDS = Path(__file__).resolve().with_name("fixed_seeds.txt")
ROOT = FIXED_SEEDS.parents[2]
SIMULATOR_TEST = "tests/sim/test_fuzz.py::test_simulation_passes"
PYTEST_FLAGS = ("-q", "-p", "no:anyio", "-p", "no:cacheprovider")
SEED_MAX = 1 << 32
CLEAN_UP_S = 30.0


def run_python(arguments: Sequence[str], seed: int, timeout_s: float) -> tuple[int | None, str]:
    """Run Python with a seed. Return its exit status, or None after a timeout, and its output."""
    fixed = {"DWS_TEST_SEED": str(seed), "PYTHONHASHSEED": "1", "HYPOTHESIS_PROFILE": "ci"}
    with subprocess.Popen(
        [sys.executable, *arguments], cwd=ROOT, env=os.environ | fixed, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        try:
            output = process.communicate(timeout=timeout_s)[0]
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)  # lets the fixtures stop their clusters
            try:
                return None, process.communicate(timeout=CLEAN_UP_S)[0]
            finally:
                process.kill()
    return process.returncode, output


def record(seed: int, test: str, is_slow: bool = False) -> None:
    with FIXED_SEEDS.open("a", encoding="utf-8") as file:
        file.write(f"{seed} {'slow' if is_slow else 'fast'} {test}\n")


def recorded() -> list[list[str]]:
    lines = FIXED_SEEDS.read_text("utf-8").splitlines()
    return [line.split(maxsplit=2) for line in lines if line and not line.startswith("#")]


def is_randomized(item: pytest.Function) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return (
        ("seed" in item.fixturenames and "seed" not in parameters)
        or getattr(item.obj, "is_hypothesis_test", False)
        or "run_state_machine_as_test" in item.obj.__code__.co_names
    )


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Keep the randomized tests, and shuffle their files, so that short runs do not all try the same ones."""
    paths = list({item.path for item in items})
    random.shuffle(paths)
    items[:] = sorted(filter(is_randomized, items), key=lambda item: paths.index(item.path))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        record(int(os.environ["DWS_TEST_SEED"]), report.nodeid, "slow" in report.keywords)


def fuzz_simulator(seconds: float) -> bool:
    """Simulate consecutive seeds from a random start. Return True if all pass."""
    start = random.randrange(SEED_MAX)
    command = ["-m", "dws", "sim", "fuzz", "--lines", "--seeds", "10000000", "--start", str(start)]
    status, output = run_python(command, start, seconds)
    results = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    print(f"simulator: {len(results)} seeds from {start}", flush=True)
    if results and (last := results[-1])["exit"]:
        print(f"{last['kind']}: {last['text']}\ndws sim replay {last['seed']} --trace")
        record(last["seed"], SIMULATOR_TEST)
        return False
    if status:
        print(output[-4000:])
    return not status


def fuzz_tests(seconds: float, selection: Sequence[str]) -> bool:
    """Run the selected randomized tests repeatedly, each time with a new seed. Return True if all pass."""
    deadline = monotonic() + seconds
    while (left_s := deadline - monotonic()) > 0:
        seed = random.randrange(SEED_MAX)
        status, output = run_python(["-P", __file__, "--round", *selection], seed, left_s)
        summary = output if status else output.rstrip().rpartition("\n")[2]
        print(f"tests with seed {seed}{', cut short' if status is None else ''}: {summary}", flush=True)
        if status:
            return False
    return True


def main(seconds: float, selection: Sequence[str]) -> int:
    known = len(recorded())
    if selection:
        passed = [fuzz_tests(seconds, selection)]
    else:
        passed = [fuzz_simulator(seconds / 3)]
        passed += [fuzz_tests(seconds / 3, tests) for tests in (["-m", "not slow"], ["tests/pairs"])]
    new = recorded()[known:]
    for line in new:
        print(f"added to {FIXED_SEEDS.relative_to(ROOT)}:", *line)
    return 0 if all(passed) and not new else 1


if __name__ == "__main__":
    if sys.argv[1] == "--round":
        sys.exit(pytest.main([*PYTEST_FLAGS, "-x", *sys.argv[2:]], plugins=[sys.modules[__name__]]))
    sys.exit(main(float(sys.argv[1]), sys.argv[2:]))
