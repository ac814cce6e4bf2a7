"""The releases of dws, and their source code from the git history."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

#: These releases promised that every module, function and class stays importable, also the internal ones.
BEFORE_0_7 = ("e0377f4", "0cbe1e1", "29f7ca9", "4336022d", "773fb8e6", "db2afade")
#: The commits of all releases, oldest first.
RELEASES = (*BEFORE_0_7,)
PREVIOUS, PREVIOUS_VERSION = RELEASES[-1], "0.6.0"


def extract(commit: str, directory: Path) -> None:
    """Write a commit's files, except its tests, to a directory. Skip the test if the commit is not there."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the git history: {archive.stderr.decode()}")
    subprocess.run(["tar", "-x", "--exclude=tests"], input=archive.stdout, cwd=directory, check=True)
