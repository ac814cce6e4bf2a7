"""Runs a bulk change one write at a time, so that the machine's speed does not decide where it stops."""

import select
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from unittest.mock import patch

from dws.bulk.record import BulkChange
from tests.pairs.bulk import child
from tests.pairs.bulk.child import Event
from tests.support.launcher.cluster import Cluster, new_name
from tests.support.launcher.commands import process_environment
from tests.support.waiting import WITHIN_S, until

NEVER_S = 86_400


class PacedProcess(AbstractContextManager):
    """A Python process that reports each event and waits. The end of the block sends it SIGKILL."""

    def __init__(self, cluster: Cluster, arguments: Sequence[object], variables: Mapping) -> None:
        self._log = cluster.directory / f"change-{new_name()}.log"
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", *map(str, arguments)],
                env=process_environment(variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
            )
        self.writes = 0
        self.event = self.next_event()
        """The event at which the process waits, or "" after its end."""

    def __exit__(self, *error: object) -> None:
        with self._process:
            self._process.kill()

    @property
    def output(self) -> str:
        return self._log.read_text("utf-8")

    def next_event(self) -> str:
        is_ready = any(select.select([self._process.stdout], [], [], WITHIN_S))
        assert is_ready, f"the change hangs: {self.output}"
        return self._process.stdout.readline().decode().strip()

    def finish(self, check: Callable[[], None] = lambda: None, exit_codes: Sequence[int] = (0,)) -> None:
        """Permit all further writes, and call `check` after each."""
        while self.event:
            self.permit()
            check()
        assert self._process.wait() in exit_codes, f"exit code {self._process.returncode}: {self.output}"

    def permit(self) -> None:
        self._process.stdin.write(b"\n")
        self.writes += 1
        self.event = self.next_event()


class PacedChange(PacedProcess):
    """A process of `child.py`, which waits before its first write.

    By default, its claim expires at once, so that no test has to wait for that.
    """

    def __init__(
        self, cluster: Cluster, command: Sequence[object], owned_s: float = 0.05, renew_s: float = NEVER_S
    ) -> None:
        variables = cluster.variables_for(command[1:], {"DWS_KEY": cluster.key().line()})
        super().__init__(cluster, [child.__file__, owned_s, renew_s, *command], variables)

    def advance(self, writes: int) -> None:
        """Permit some writes, but not the removal of the record."""
        for _ in range(writes):
            if self.event == Event.WRITE:
                self.permit()


def reported_change(cluster: Cluster) -> BulkChange:
    """Return the only unfinished change. Assert that `dws status` and doctor say what to do about it."""
    until(lambda: not any(it.is_running for it in cluster.admin.bulk_changes()), "the claim to expire")
    changes = cluster.admin.bulk_changes()
    assert len(changes) == 1, f"the cluster should know of one unfinished change, but has {changes}"
    [change] = changes
    with patch("dws.doctor.diagnosis._BETWEEN_S", 0.01):
        doctor = cluster.command("doctor", check=False)
    assert doctor.exit_code, "doctor calls the cluster healthy"
    for report in (cluster.command("status").stdout, doctor.stdout):
        assert f"dws bulk abandon {change.id}" in report and change.command in report, report
    return change


def continuation(change: BulkChange, command: Sequence[object]) -> Sequence[object]:
    """Return what continues the change that `command` began. Only a `dws` command is recorded."""
    assert change.command or command[0] != "dws", f"{change} has no command"
    return shlex.split(change.command) or command
