"""Containers with systemd for the tests of a module. The module's ADDRESSES maps their names to addresses.

If the module sets HAVE_DISKS, each host keeps its files while it is switched off.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.launcher.resources import small_disk
from tests.systemd.hosts import Host, Hosts, Missing, network
from tests.systemd.installing import PYTHON, SHARED, install_program

SUITS = "import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))"


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    directory = tmp_path_factory.mktemp("hosts")
    with ExitStack() as stack:
        # The files stay in memory. On a disk, another test's writes could stall all etcd members at once.
        stack.enter_context(small_disk(directory, 16 << 30))
        shared = {path: directory / name for path, name in SHARED.items()}
        for path in shared.values():
            path.mkdir()
        up = {}
        try:
            if subprocess.run(["sh", "-c", f"{PYTHON} -c '{SUITS}'"], check=False).returncode:
                raise Missing(f"{PYTHON} is older than 3.11, or cannot create virtual environments")
            net = stack.enter_context(network())
            for name, address in request.module.ADDRESSES.items():
                disk = directory / name if getattr(request.module, "HAVE_DISKS", False) else None
                up[name] = stack.enter_context(Host(name, address, net, directory, shared, disk))
        except Missing as missing:
            pytest.skip(str(missing))
        base = tmp_path_factory.getbasetemp()
        run_directory = base.parent if hasattr(request.config, "workerinput") else base
        install_program(next(iter(up.values())), directory, run_directory / "program.tar")
        yield up


@pytest.fixture
def hosts(booted: Hosts) -> Iterator[Hosts]:
    """Yield hosts with dws in /opt/dws. A power cut after each test empties those without disks."""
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
