"""`dws serve app`, started as a user starts it."""

import subprocess
from pathlib import Path
from typing import Self

from dws.protocol.messages import AppStatus
from tests.support.launcher.launch import Cluster
from tests.support.waiting import WITHIN_S, until

HERE = Path(__file__).resolve().parent


class ServedApp:
    """An app from `directory` that serves a prefix for the duration of the block."""

    def __init__(
        self, cluster: Cluster, log: Path, app: str, prefix: str, *flags: str, directory: Path = HERE
    ) -> None:
        self._cluster = cluster
        self._log = log
        self.name = flags[flags.index("--name") + 1] if "--name" in flags else ""
        self._directory = directory
        self._command = ["serve", "app", app, "--at", prefix, *flags]

    def start(self) -> Self:
        with self._log.open("w") as log:
            self.process = self._cluster.spawn(
                *self._command, cwd=self._directory, stdout=log, stderr=log, start_new_session=True
            )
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

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.process.terminate()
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
        """The live processes with this app's name, or those of all apps if it has no name."""
        known = self._cluster.status().apps
        return [each for each in known if each.state == "alive" and self.name in ("", each.name)]
