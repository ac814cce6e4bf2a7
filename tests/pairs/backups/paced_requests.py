"""A program that runs a `dws` command, and asks its parent for permission before each request to the cluster.

    python -P tests/pairs/backups/paced_requests.py ARGUMENT...

Only the main thread waits, so claims and locks are still renewed. `PacedProcess` is the parent's side.
"""

import sys
import threading
import time
from unittest.mock import patch

from dws import cli
from dws.client.download import LocatePages
from dws.client.operation import Operation, SimpleRequest
from dws.protocol.messages import ReadSnapshot
from dws.protocol.names import is_reserved_name
from dws.sdk.transport.thread_runner import Runner

DOWNLOAD, SNAPSHOT, OTHER = "download", "snapshot", "other request"


def event_of(operation: Operation) -> str:
    if isinstance(operation, LocatePages) and not all(map(is_reserved_name, operation._names)):
        return DOWNLOAD
    is_snapshot = isinstance(operation, SimpleRequest) and isinstance(operation._message, ReadSnapshot)
    return SNAPSHOT if is_snapshot else OTHER


def main() -> None:
    event, begin = "", Runner.begin

    def wait_and_begin(runner: Runner, operation: Operation) -> None:
        nonlocal event
        if threading.current_thread() is threading.main_thread():
            previous, event, paused_at = event, event_of(operation), time.monotonic()
            # The balancer takes a snapshot in the background, and the model has no states within a step.
            if not previous == event == SNAPSHOT:
                print(event, file=sys.__stdout__, flush=True)
                sys.stdin.readline()
                operation.deadline += time.monotonic() - paused_at
        begin(runner, operation)

    sys.stdout = sys.stderr
    with patch.multiple(Runner, begin=wait_and_begin, has_concurrent_calls=lambda _: False):
        cli.main(sys.argv[1:])


if __name__ == "__main__":
    main()
