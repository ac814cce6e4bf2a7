"""The short-lived process that `courier.py` starts to deliver messages, each on its own thread.

Its arguments are its time limit in seconds and `--lifeline FD`. It reads the parcels as JSON from standard
input, and writes one line of JSON for each outcome.
"""

import os
import resource
import signal
import sys
import threading
from typing import Final

import msgspec

from dws.doctor.alerts.failures import cause_of
from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.services import service_scheme
from dws.doctor.alerts.webhook import post
from patterns.zeromq.lifeline import tie

#: Apprise reads a response whole, however long it is. The threads' stacks count towards this limit.
_MEMORY_MAX_BYTES: Final = 96 << 20
_STACK_BYTES: Final = 1 << 20


def _deliver(receiver: str, url: str, message: Message) -> None:
    try:
        if service_scheme(url) is None:
            outcome = post(url, message)
        else:
            from dws.doctor.alerts.apprise_client import notify

            outcome = notify(url, message)
    except Exception as error:
        outcome = Outcome(cause_of(error))
    # A short write to a pipe is atomic, so the threads need no lock.
    os.write(sys.stdout.fileno(), msgspec.json.encode((receiver, outcome)) + b"\n")


def main() -> None:
    tie(int(sys.argv[-1]))
    signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_MAX_BYTES, hard_limit))
    threading.stack_size(_STACK_BYTES)
    parcels = msgspec.json.decode(sys.stdin.buffer.read(), type=dict[str, tuple[str, Message]])
    threads = [threading.Thread(target=_deliver, args=(key, *parcel)) for key, parcel in parcels.items()]
    for thread in threads:
        thread.start()
    # Some modules cannot be imported after the main thread has ended.
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
