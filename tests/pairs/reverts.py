"""Shows that these tests find real faults, by reverting one fix at a time in a copy of the code.

    python -P tests/pairs/reverts.py [FAULT...]

The exit status is 1 if a fault stays undetected. A result counts only if the same seed passes with the fix.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
TEST = "tests/pairs/test_sequences.py::test_random_sequence_keeps_the_invariants[0]"
FIXED_TESTS = ("tests/pairs/bulk", "tests/pairs/backups")
SEEDS = range(1, 21)


class Revert(NamedTuple):
    """Replacing the text `fixed` by `faulty` in `file` brings a fault back.

    `test` selects the test in FIXED_TESTS that should detect it. By default, a random sequence should.
    """

    file: str
    fixed: str
    faulty: str
    test: str = ""


REVERTS = {
    fault: Revert(**fields)
    for fault, fields in tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8")).items()
}


@cache
def failure_of(tree: Path, seed: int, test: str) -> str:
    """Run one test on a source tree. Return the check that failed, or ""."""
    selection = [*FIXED_TESTS, "-k", test] if test else [TEST]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:anyio", "--tb=line", *selection],
        cwd=tree, env=os.environ | {"DWS_TEST_SEED": str(seed)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    failure = re.search(r"AssertionError: (.*)" if test else r"Error: (step \d+, .*)", result.stdout)
    if result.returncode and not failure:
        sys.exit(f"seed {seed} did not run:\n{result.stdout}{result.stderr}")
    return failure[1] if failure else ""


def detect(revert: Revert, tree: Path) -> str:
    """Apply a revert to a copy of the code in `tree`, and return the first failure that it causes, or ""."""
    for package in ("dws", "patterns", "loadgen", "tests"):
        shutil.copytree(ROOT / package, tree / package)
    shutil.copy(ROOT / "pyproject.toml", tree)
    file = tree / revert.file
    file.write_text(file.read_text("utf-8").replace(revert.fixed, revert.faulty), "utf-8")
    for seed in SEEDS:
        if failure := failure_of(tree, seed, revert.test):
            if unrelated := failure_of(ROOT, seed, revert.test):
                sys.exit(f"seed {seed} fails without any revert: {unrelated}")
            return f"seed {seed}, {failure}"
    return ""


def main(faults: list[str]) -> int:
    if unknown := set(faults) - REVERTS.keys():
        sys.exit(f"unknown fault {min(unknown)}; choose from {', '.join(REVERTS)}")
    failures = []
    for fault in faults or REVERTS:
        with TemporaryDirectory() as directory:
            failures.append(detect(REVERTS[fault], Path(directory)))
        print(f"{fault}: {failures[-1] or 'NOT FOUND'}", flush=True)
    return 0 if all(failures) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
