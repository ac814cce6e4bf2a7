"""The switch between environments, also when it is interrupted."""

import subprocess
import sys
from pathlib import Path

import pytest

from dws.installation import environments as module
from dws.installation.environments import Environments
from tests.support.waiting import until


class Killed(BaseException):
    pass


def fill(path: Path, version: str) -> Path:
    """Create an environment whose Python prints the path it was started by, and its version."""
    (path / "bin").mkdir(parents=True)
    (path / "pyvenv.cfg").write_text(f"command = python3 -m venv {path}\n")
    (path / "bin/python").write_text(f'#!/bin/sh\necho "$0" {version}\n')
    (path / "bin/python").chmod(0o755)
    (path / "version").write_text(version)
    return path


@pytest.fixture
def environments(tmp_path: Path) -> Environments:
    made = Environments(fill(tmp_path / "dws", "old"))
    made.settle()
    made.make_launcher(made.current)
    return made


@pytest.fixture
def new(environments: Environments, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(module.os, "sync", lambda: None)
    built = fill(environments.new_path(), "new")
    (built / "bin/flask").write_text(f"#!{built}/bin/python3.11\n")
    environments.finish(built)
    return built


def launch(environments: Environments) -> subprocess.CompletedProcess[str]:
    return subprocess.run([environments.prefix / "bin/dws"], capture_output=True, text=True, check=False)


def test_switch_changes_the_prefix_and_keeps_the_numbered_paths(
    environments: Environments, new: Path
) -> None:
    old = environments.current
    assert launch(environments).stdout == f"{old}/bin/python old\n"
    environments.switch(new)
    assert launch(environments).stdout == f"{new}/bin/python new\n"
    assert [(it / "version").read_text() for it in (old, new, environments.prefix)] == ["old", "new", "new"]
    assert not environments.prefix.is_symlink() and environments.fallback is None


def test_scripts_of_a_new_environment_name_the_prefix(environments: Environments, new: Path) -> None:
    assert (new / "bin/flask").read_text() == f"#!{environments.prefix}/bin/python3\n"
    assert str(new) not in (new / "pyvenv.cfg").read_text()


@pytest.mark.parametrize(("exchanges", "version"), [(0, "old"), (1, "new"), (2, "new")])
def test_interrupted_switch_leaves_a_program_that_starts_and_can_be_undone(
    environments: Environments, new: Path, monkeypatch: pytest.MonkeyPatch, exchanges: int, version: str
) -> None:
    old, exchange, left = environments.current, module._exchange, iter(range(exchanges))
    (environments.prefix / "shop").mkdir()

    def exchange_until_killed(first: Path, second: Path) -> None:
        if next(left, None) is None:
            raise Killed
        exchange(first, second)

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(module, "_exchange", exchange_until_killed)
        patch.setattr(Environments, "settle", lambda self: exchange_until_killed(old, new))
        environments.switch(new, is_trial=True)
    assert launch(environments).stdout.split()[1] == version

    environments.settle()
    environments.prune()
    assert environments.fallback == (old if exchanges else None)
    if exchanges:
        environments.switch(old)
        environments.prune()
    assert launch(environments).stdout == f"{old}/bin/python old\n"
    assert list(environments.directory.iterdir()) == [old] and (environments.prefix / "shop").is_dir()


def test_second_trial_returns_to_the_environment_that_has_worked(
    environments: Environments, new: Path
) -> None:
    old = environments.current
    environments.switch(new, is_trial=True)
    environments.finish(newer := fill(environments.new_path(), "newer"))
    environments.switch(newer, is_trial=True)
    assert environments.fallback == old
    environments.confirm()
    environments.prune()
    assert list(environments.directory.iterdir()) == [newer]


def test_operators_folder_moves_with_the_prefix(environments: Environments, new: Path) -> None:
    (database := environments.prefix / "shop/orders.db").parent.mkdir()
    with database.open("w") as file:
        environments.switch(new)
        environments.prune()
        file.write("written after the switch")
    assert database.read_text() == "written after the switch"


def test_environment_is_kept_while_a_process_uses_it(environments: Environments, new: Path) -> None:
    old = environments.current
    environments.switch(new)
    with subprocess.Popen([old / "bin/python"], executable="cat", stdin=subprocess.PIPE) as process:
        until(Path(f"/proc/{process.pid}/cmdline").read_bytes, "the process has its arguments")
        environments.prune()
        assert old.exists()
    environments.prune()
    assert not old.exists()


def test_environment_keeps_its_python_when_the_default_changes(
    environments: Environments, tmp_path: Path
) -> None:
    python, default = environments.prefix / "bin/python", tmp_path / "python3"
    default.symlink_to(python.rename(tmp_path / "python3.11"))
    python.symlink_to(default)
    environments.make_launcher(environments.current)
    default.unlink()
    assert launch(environments).stdout.endswith(" old\n")

    (tmp_path / "python3.11").unlink()
    failed = launch(environments)
    assert failed.returncode == 1 and failed.stderr.endswith(
        f"as root: {environments.prefix}/share/dws/repair\n"
    )


def test_new_installation_replaces_the_remains_of_a_deleted_one(environments: Environments) -> None:
    subprocess.run(["rm", "-r", environments.prefix], check=True)
    fill(environments.prefix, "fresh")
    environments.settle()
    environments.prune()
    assert [(it / "version").read_text() for it in environments.directory.iterdir()] == ["fresh"]


def test_repair_needs_only_the_standard_library() -> None:
    root = Path(__file__).resolve().parents[2]
    subprocess.run([sys.executable, "-E", "-S", "-c", "import dws.installation.repair"], cwd=root, check=True)
