"""Hosts for the tests of a module, which says in ADDRESSES how they are called and where they are.

With HAVE_DISKS each finds what it had when it is switched on again.
"""

import fcntl
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import dws
from tests.deploy.hosts import Host, Hosts, Missing, network
from tests.deploy.installing import SESSION_DIRECTORY

ROOT = Path(__file__).resolve().parents[2]
#: A directory that all of them have, as of a file server.
SHARED = "/mnt/shared"
#: What the containers have, too.
PYTHON = "/usr/bin/python3"
SUITS = "import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))"


@pytest.fixture(scope="session")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `make wheel` makes, and all that it and apps need, for the Python of this machine's Debian."""
    directory = tmp_path_factory.mktemp("wheels")
    # Each process of pytest has a session of its own, and all build in the checkout's build/ and dist/.
    with (ROOT / "Makefile").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run(["make", "wheel"], cwd=ROOT, check=True)
        [built] = (ROOT / "dist").glob(f"dws_cluster-{dws.__version__}-*.whl")
        wheel = shutil.copy(built, tmp_path_factory.mktemp("built"))
    pip = [sys.executable, "-m", "pip", "--python", PYTHON]
    subprocess.run([*pip, "wheel", "-q", "-w", directory, f"{wheel}[http]", "flask", "django"], check=True)
    return directory


@contextmanager
def _in_memory(directory: Path) -> Iterator[Path]:
    """Mount a tmpfs. On a shared disk, another test's writes could stall all etcd members at once."""
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    directory = tmp_path_factory.mktemp("hosts")
    with ExitStack() as stack:
        try:
            if subprocess.run(["sh", "-c", f"{PYTHON} -c '{SUITS}'"], check=False).returncode:
                raise Missing(f"{PYTHON} is none of 3.11 or later that makes virtual environments")
            net = stack.enter_context(network())
            # First of all the hosts: where there can be none, nobody waits for wheels.
            (directory / "dws").mkdir()
            (directory / "wheels").mkdir()
            (directory / "shared").mkdir()
            session = tmp_path_factory.getbasetemp() / "session-of-hosts"
            session.mkdir(exist_ok=True)
            shared = {
                "/opt/dws": directory / "dws",
                "/root/wheels": directory / "wheels",
                SHARED: directory / "shared",
                SESSION_DIRECTORY: session,
            }
            has_disks = getattr(request.module, "HAVE_DISKS", False)
            disks = stack.enter_context(_in_memory(directory / "disks")) if has_disks else None
            up = {
                name: stack.enter_context(
                    Host(name, address, net, directory, shared, disks / name if disks else None)
                )
                for name, address in request.module.ADDRESSES.items()
            }
        except Missing as missing:
            pytest.skip(str(missing))
        for wheel in request.getfixturevalue("wheels").iterdir():
            (directory / "wheels" / wheel.name).hardlink_to(wheel)
        yield up


@pytest.fixture
def hosts(booted: Hosts) -> Iterator[Hosts]:
    """The module's hosts. They lose their power after each test, which empties those without disks."""
    with ExitStack() as stack:
        for host in booted.values():
            if not host.is_on:
                host.__enter__()
            stack.callback(host.close)
        yield booted
        for host in booted.values():
            if host.is_on:
                # pytest shows this output only if the test has failed.
                print(host.attempt("journalctl --unit 'dws*' --lines 40 --output short-precise").stdout)
