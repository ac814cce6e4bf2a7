"""The last release of dws, and its source code from the git history."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

PREVIOUS, PREVIOUS_VERSION = "8aa31268", "0.8.0"


def extract(commit: str, directory: Path) -> None:
    """Write a commit's files, except its tests, to a directory. Skip the test if the commit is not there."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the git history: {archive.stderr.decode()}")
    subprocess.run(["tar", "-x", "--exclude=tests"], input=archive.stdout, cwd=directory, check=True)
