"""The layout of run_cluster.py, whose gateway redirects to the web servers' own HTTP endpoints."""

import json
import subprocess
import sys
from pathlib import Path

from dws.runtime.processes import node_environment
from tests.support.launcher.cluster import Cluster, config_flags
from tests.support.waiting import WITHIN_S, until

ROOT = Path(__file__).resolve().parents[3]
SITE = ROOT / "examples" / "site"


class SupervisedCluster(Cluster):
    """run_cluster.py on free ports. It must exit cleanly when the cluster is closed."""

    def __init__(self, directory: Path, *flags: str, webservers: int = 2, **settings) -> None:
        super().__init__(directory, None, settings)
        self._is_new = not (directory / "balancer").exists()
        self._output = directory.with_name(f"{directory.name}.out")
        self._flags = ["--data", str(directory), "--port", "0", "--http-port", "0"]
        self._flags += ["--webservers", str(webservers), *config_flags(settings), *flags]

    def begin(self) -> None:
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "run_cluster.py", *self._flags], cwd=ROOT, stdout=output, stderr=output,
                env=node_environment(), start_new_session=True,
            )  # fmt: skip
        self._resources.callback(self._stop_supervisor)
        until(lambda: "up: " in self.output or self.process.poll() is not None, "the cluster is up")
        assert self.process.poll() is None, self.output
        described = self._description()
        self.endpoint = ",".join(described["balancers"])
        self.keys = described["keys"] and Path(described["keys"])
        urls = {node["name"]: node["endpoint"].rstrip("/") for node in self.supervised}
        self.gateway, self.s3, self.console = (urls.get(name, "") for name in ("gateway", "s3", "console"))
        self.wait_endpoints()
        if self.keys and self._is_new:
            self.open_root()

    @property
    def output(self) -> str:
        return self._output.read_text("utf-8")

    @property
    def supervised(self) -> list[dict]:
        """The supervisor's description of each of its nodes."""
        return self._description()["nodes"]

    def node(self, name: str) -> dict:
        return next((node for node in self.supervised if node["name"] == name), None) or super().node(name)

    def wait_endpoints(self) -> None:
        wanted = {node["name"] for node in self.supervised if node["role"] == "webserver"}
        until(lambda: wanted <= set(self.http_endpoints()), "each web server has an HTTP endpoint")

    def _description(self) -> dict:
        return json.loads((self.directory / "cluster.json").read_bytes())

    def _stop_supervisor(self) -> None:
        with self.process:
            self.process.terminate()
            try:
                assert self.process.wait(WITHIN_S) == 0, self.output
            finally:
                self.process.kill()
