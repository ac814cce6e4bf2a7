"""What `make slow-machine` puts on the cores ends with it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import until

COMMAND = [sys.executable, str(Path(__file__).with_name("slow_machine.py")), sys.executable, "-c"]
WAITS = "try:\n print(flush=True)\n input()\nexcept KeyboardInterrupt:\n raise SystemExit(7)"


def test_wrapper_exits_with_the_status_of_the_command() -> None:
    assert subprocess.run([*COMMAND, "raise SystemExit(5)"], check=False).returncode == 5


@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGINT, 7), (signal.SIGTERM, 128 + 15), (signal.SIGKILL, -9)]
)
def test_wrapper_leaves_no_child_processes_after_a_signal(number: int, status: int) -> None:
    with subprocess.Popen(
        [*COMMAND, WAITS], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        children = psutil.Process(process.pid).children()
        assert len(children) > (os.cpu_count() or 1)
        if number == signal.SIGINT:
            os.killpg(process.pid, number)  # as a terminal does
        else:
            process.send_signal(number)
        assert process.wait() == status
        process.communicate()  # the command that nobody killed ends with its input
    until(lambda: not any(child.is_running() for child in children), "all have ended")
