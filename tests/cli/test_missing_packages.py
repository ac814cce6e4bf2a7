"""An entry point that lacks a package prints one line with the command that installs it."""

import re
import shlex
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import dws.cli
from dws.backup.targets import check_libraries
from dws.errors import ConfigError
from patterns.zeromq.installation import install_command, reporting_missing_packages

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
HTTP_EXTRA = PROJECT["optional-dependencies"]["http"]


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)


def names_on(platform, requirements):
    parsed = map(Requirement, requirements)
    return {it.name for it in parsed if not it.marker or it.marker.evaluate({"sys_platform": platform})}


@pytest.mark.parametrize(
    "command", ["run_cluster.py", "-m dws status", "-m loadgen", "-m patterns", "-m patterns.mutex bench"]
)
def test_entry_point_without_any_packages_prints_one_line(command):
    done = python("-S", *command.split())
    [line] = done.stderr.splitlines()
    wanted = "pyzmq" if "patterns" in command else shlex.join(["-e", str(ROOT)])
    assert done.returncode == 1 and " is missing; run: " in line and line.endswith(wanted)


def test_package_that_a_command_imports_late_is_reported_in_one_line():
    done = python("-c", "import sys, dws.cli; sys.modules['zmq'] = None; dws.cli.main(['status'])")
    assert re.fullmatch("dws: error: the Python package 'zmq' is missing; run: .*\n", done.stderr)


@pytest.mark.parametrize("name", ["dws.misspelled", "_ssl", None])
def test_import_error_that_pip_cannot_fix_is_raised(name):
    with pytest.raises(ModuleNotFoundError), reporting_missing_packages("dws"):
        raise ModuleNotFoundError(name=name)


@pytest.mark.parametrize(
    ("present", "command"),
    [
        ("venv pip uv EXTERNALLY-MANAGED", "'/a b/py' -m pip install"),
        ("venv pipx_metadata.json", "pipx runpip dws-cluster install"),
        ("venv uv", "uv pip install --python '/a b/py'"),
        ("venv", "'/a b/py' -m ensurepip && '/a b/py' -m pip install"),
        ("pip EXTERNALLY-MANAGED", "'/a b/py' -m venv .venv && . .venv/bin/activate && pip install"),
    ],
)
def test_install_command_uses_the_tool_of_the_environment(present, command, tmp_path, monkeypatch):
    prefix = tmp_path / "dws-cluster"
    prefix.mkdir()
    for name in present.split():
        (prefix / name).touch(0o755)
    monkeypatch.setenv("PATH", str(prefix))
    monkeypatch.setattr(sys, "executable", "/a b/py")
    monkeypatch.setattr(sys, "prefix", str(prefix))
    monkeypatch.setattr(sys, "base_prefix", "/usr" if "venv" in present else str(prefix))
    monkeypatch.setattr(sysconfig, "get_path", lambda name: str(prefix))
    monkeypatch.setattr("importlib.util.find_spec", lambda name: name in present.split())
    assert install_command(["rich>=13"]) == f"{command} 'rich>=13'"


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
def test_installed_copy_names_its_dependencies_and_not_dws(platform, tmp_path, monkeypatch):
    expected = names_on(platform, PROJECT["dependencies"] + HTTP_EXTRA)
    monkeypatch.setattr(dws.cli, "__file__", str(tmp_path / "dws/cli/__init__.py"))
    monkeypatch.setattr(sys, "platform", platform)
    assert {Requirement(it).name for it in dws.cli.requirements()} == expected


def test_encrypted_backups_name_the_packages_that_are_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyrage", None)
    with pytest.raises(ConfigError, match=r"need more Python packages; run: .* pyrage$"):
        check_libraries()


def test_http_extra_adds_nothing_on_linux():
    assert not names_on("linux", HTTP_EXTRA)


def test_http_server_loads_on_a_python_without_tcp_notsent_lowat():
    done = python(
        "-c", "import socket; vars(socket).pop('TCP_NOTSENT_LOWAT', 0); import dws.web.server.server"
    )
    assert (done.returncode, done.stderr) == (0, "")
