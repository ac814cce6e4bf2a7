"""`dws serve app` as a user starts it.

What lives here: start, stop, and the processes that answer. What must not: what is expected of an answer.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Self

from dws.protocol.messages import AppStatus
from tests.launcher.launch import SupervisedCluster
from tests.launcher.supervised import ROOT
from tests.waiting import WITHIN_S, until

HERE = Path(__file__).resolve().parent


class ServedApp:
    """An app of `directory`, at a prefix of a cluster, until it is left."""

    def __init__(
        self,
        cluster: SupervisedCluster,
        log: Path,
        app: str,
        prefix: str,
        *flags: str,
        directory: Path = HERE,
    ) -> None:
        self._cluster = cluster
        self._log = log
        self.name = flags[flags.index("--name") + 1] if "--name" in flags else ""
        self._directory = directory
        self._command = [
            sys.executable, "-m", "dws", "serve", "proxy" if "://" in app else "app", app, "--at", prefix,
            "--balancer", cluster.endpoint, *flags,
        ]  # fmt: skip

    def start(self) -> Self:
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                self._command, cwd=self._directory, stdout=log, stderr=log,
                env=os.environ | {"DWS_CONFIG": "", "PYTHONPATH": str(ROOT)}, start_new_session=True,
            )  # fmt: skip
        return self

    def __enter__(self) -> Self:
        self.start()
        try:
            until(lambda: self.processes or self.process.poll() is not None, "the app is known")
            assert self.process.poll() is None, self.output
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(WITHIN_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise

    @property
    def output(self) -> str:
        return self._log.read_text("utf-8")

    @property
    def processes(self) -> list[AppStatus]:
        """Those that are alive, of this name if it has one."""
        known = self._cluster.status().apps
        return [each for each in known if each.state == "alive" and self.name in ("", each.name)]
