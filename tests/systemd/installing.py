"""The steps of docs/operations/other-setups.md that put dws, its units and its keys on new hosts."""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import dws
from tests.systemd.hosts import Host
from tests.systemd.pages import ROOT, Page

PAGE = Page("operations/other-setups.md")
_PROGRAM, _UNITS = PAGE.commands("Install")
_APT, *PIP_COMMANDS, _LINK = _PROGRAM.splitlines()
#: The interpreter that the containers have.
PYTHON = "/usr/bin/python3"
#: The directories that all hosts share, and their names on this machine.
SHARED = {"/opt/dws": "dws", "/root/wheels": "wheels", "/mnt/shared": "shared"}


def install_program(host: Host, directory: Path, archive: Path) -> None:
    """Fill the shared directories. The first caller runs pip, and later callers unpack its `archive`."""
    assert _APT.startswith("apt ") and _LINK.startswith("ln ")
    with only_build():
        if archive.exists():
            subprocess.run(["tar", "-xf", archive], cwd=directory, check=True)
            return
        build_wheels(directory)
        host.run("\n".join(["cd wheels", *PIP_COMMANDS]))
        subprocess.run(["tar", "-cf", archive, *SHARED.values()], cwd=directory, check=True)


@contextmanager
def only_build() -> Iterator[None]:
    """Hold a lock in the checkout, because other tests and test runs write to the same dist/."""
    with (ROOT / "Makefile").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def build_wheels(directory: Path, pythons: Sequence[str] = (PYTHON,), previous: Path | None = None) -> None:
    """Collect the result of `make wheel`, and the tested versions of all that dws and the apps need.

    Args:
        previous: The source of an earlier release, whose wheel is added.
    """
    settings = directory / "setuptools.cfg"
    settings.write_text(f"[build]\nbuild_base = {directory}/build\n")
    variables = os.environ | {"TMPDIR": str(directory), "DIST_EXTRA_CONFIG": str(settings)}
    subprocess.run(["make", "wheel"], cwd=ROOT, env=variables, check=True)
    [wheel] = (ROOT / "dist").glob(f"dws_cluster-{dws.__version__}-*.whl")
    del variables["DIST_EXTRA_CONFIG"]
    jobs = [(python, [f"{wheel}[http]", "flask", "django"]) for python in pythons]
    for python, packages in jobs + ([(PYTHON, [previous])] if previous else []):
        pip = [sys.executable, "-m", "pip", "--python", PYTHON]
        if python != PYTHON:
            # The pip of these tests may be too old for a newer Python.
            subprocess.run([python, "-m", "venv", directory / python], check=True)
            pip = [directory / python / "bin/pip"]
        flags = ["wheel", "-q", "-c", ROOT / "constraints.txt", "-w", directory / "wheels"]
        subprocess.run([*pip, *flags, *packages], env=variables, check=True)


def install_units(host: Host) -> None:
    host.run(f"{_LINK}\n{_UNITS}")


def give_keys(balancer: Host, others: list[Host]) -> None:
    make, own = PAGE.commands("Keys")
    balancer.run(make + own)
    for host in others:
        copy_keys(balancer, host)


def copy_keys(source: Host, to: Host) -> None:
    _, own = PAGE.commands("Keys")
    keys = source.run("cat /etc/dws/keys")
    to.run(f"cat > /etc/dws/keys <<'END'\n{keys}END\n{own}")
