"""The patterns as a package of their own: with pyzmq and nothing else, in an empty virtual environment."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def project(directory: Path) -> dict[str, object]:
    table: dict[str, object] = tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))["project"]
    return table


def test_both_packages_have_the_same_metadata_and_pyzmq_requirement() -> None:
    whole, patterns = project(ROOT), project(ROOT / "patterns")
    for field in ("version", "requires-python", "license", "authors"):
        assert patterns[field] == whole[field]
    wanted = whole["dependencies"]
    assert isinstance(wanted, list)
    assert patterns["dependencies"] == [each for each in wanted if each.startswith("pyzmq")]


@pytest.mark.slow
def test_a_demo_runs_from_the_wheel_in_an_empty_environment(tmp_path: Path, monkeypatch) -> None:
    pytest.importorskip("pip")
    monkeypatch.delenv("PYTHONPATH")
    # A copy: setuptools builds beside the sources, where another test may build dws.
    changing = shutil.ignore_patterns("build", "__pycache__")
    shutil.copytree(ROOT / "patterns", tmp_path / "patterns", ignore=changing)
    pip = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "-w", tmp_path, tmp_path / "patterns"], check=True)
    [wheel] = tmp_path.glob("*.whl")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "empty"], check=True)
    python = tmp_path / "empty" / "bin" / "python"
    subprocess.run([*pip, "--python", python, "install", "--no-compile", wheel], check=True)
    shutil.rmtree(tmp_path / "patterns")
    done = subprocess.run(
        [python, "-m", "patterns", "demo", "pool"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "24 of 24 callers have a complete response" in done.stdout
    done = subprocess.run(
        [python, "-m", "patterns", "diagrams", "--write"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1 and "--write requires a source checkout" in done.stderr


@pytest.mark.slow
def test_pattern_tests_need_only_pyzmq_and_pytest(tmp_path: Path) -> None:
    """Every module must load. Only one is run, because the rest would double the time of these tests."""
    pytest.importorskip("pip")
    pip = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--no-compile", "--target", tmp_path, "pyzmq", "pytest"], check=True)
    command = [sys.executable, "-S", "-m", "pytest", "-p", "no:cacheprovider", "tests/patterns"]
    done = subprocess.run(
        [*command, "-k", "test_pool.py"], cwd=ROOT, env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout and "pip install hypothesis" in done.stdout
