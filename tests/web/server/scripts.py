"""An HTTP server without a cluster, in a process of its own."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from dws.runtime.processes import node_environment
from tests.support.waiting import WITHIN_S


@contextmanager
def running_script(source: str, *arguments: object) -> Iterator[tuple[subprocess.Popen, int]]:
    """Run a script that prints its port, and yield its process and the port. It must exit cleanly."""
    command = [sys.executable, "-c", source, *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=node_environment()) as process:
        try:
            yield process, int(process.stdout.readline())
            process.terminate()
            assert process.wait(WITHIN_S) == 0
        finally:
            process.kill()
