"""Actions of users and operators that the tests of several areas need."""

import json
import os
import shlex
import shutil
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from click.testing import Result

from dws import Client
from dws.supervisor.supervisor import Supervisor
from tests.support.launcher.launch import Cluster, NodeCluster, SupervisedCluster
from tests.support.ports import free_ports
from tests.support.waiting import WITHIN_S, until

#: Settings for shared nodes, which no test kills. The default timers need less CPU time while idle.
RELAXED = {"beat_s": 0.25, "probe_s": 2.0, "dead_s": 60.0}


class Shell:
    """Runs `dws` command lines against a cluster, in this process, and checks their exit codes."""

    def __init__(self, cluster: Cluster, **variables: str) -> None:
        self._cluster = cluster
        self._variables = {"DWS_TIMEOUT_S": str(WITHIN_S)} | variables

    def __call__(self, line: str, code: int = 0, *, role: str = "", stdin=None, **variables: str) -> Result:
        """Run a line. With `role`, the command gets that role's key instead of the key file."""
        key = {"DWS_KEYS": None, "DWS_KEY": self._cluster.key(role).line()} if role else {}
        words = shlex.split(line.removeprefix("dws "))
        result = self._cluster.command(
            *words, env=self._variables | key | variables, input=stdin, check=False
        )
        assert result.exit_code == code, result.output
        return result

    def json(self, line: str, code: int = 0, **options: str) -> Any:
        return json.loads(self(f"{line} --json", code, **options).stdout)


def write_tree(directory: Path | str, files: Mapping[str, bytes]) -> Path:
    """Write files into a directory. Their names may start with a slash, as page names do."""
    for name, data in files.items():
        path = Path(directory, name.lstrip("/"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return Path(directory)


def unused_endpoint() -> str:
    """Return an endpoint whose three ports belong to this process, and at which nothing listens."""
    return f"tcp://127.0.0.1:{free_ports(3)[0]}"


def remove_all(client: Client) -> None:
    client.remove([record.name for record in client.list()])


def rebuild_catalog(cluster: NodeCluster) -> None:
    """Delete the catalog, and start the balancer once with --rebuild. The rebuild is not awaited."""
    cluster.stop("balancer")
    shutil.rmtree(cluster.data("balancer"))
    cluster.nodes["balancer"].arguments.append("--rebuild")
    cluster.start("balancer")
    cluster.nodes["balancer"].arguments.remove("--rebuild")


def kill_node(cluster: SupervisedCluster, name: str, number: int = signal.SIGKILL) -> None:
    """Signal a node of the supervisor, and wait until that process has ended."""
    pid = until(lambda: cluster.node(name)["pid"], f"{name} is running")
    os.kill(pid, number)
    until(lambda: cluster.node(name)["pid"] != pid, f"{name} has ended")


def kill_leader(cluster: SupervisedCluster) -> None:
    kill_node(cluster, next(it.name for it in cluster.status().balancers if it.state == "leading"))


def kill_supervised(cluster: Supervisor, name: str) -> int:
    """Kill a supervisor's node, wait until the supervisor has noticed that, and return the node's pid."""
    pid = until(lambda: cluster.node(name).pid, f"{name} runs")
    os.kill(pid, signal.SIGKILL)
    until(lambda: cluster.node(name).pid != pid, f"{name} has exited")
    return pid
