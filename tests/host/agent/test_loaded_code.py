"""Imports take most of a host's start, so a process must not load the code of other roles."""

import subprocess
import sys

import pytest

from dws.runtime.processes import node_environment

#: The module that each process loads, and modules that it has no use for on a lone host.
UNUSED = {
    "dws.cli.hosts.run": "dws.backup.targets dws.balancer http.client lmdb ssl",
    "dws.cli.nodes.serve": "dws.balancer dws.tenancy dws.web.server",
    "dws.nodes.balancer": "http.client ssl",
    "dws.web.gateway.process": "dws.balancer.balancer",
}


@pytest.mark.slow
@pytest.mark.parametrize("module", UNUSED)
def test_process_loads_no_code_of_other_roles(module: str) -> None:
    command = [sys.executable, "-P", "-c", f"import sys, {module}; print(*sys.modules)"]
    loaded = subprocess.check_output(command, env=node_environment(), text=True).split()
    assert not {*loaded} & {*UNUSED[module].split()}
