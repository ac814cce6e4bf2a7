"""Fair queueing benchmark: the queue's overhead, against serving messages straight from a socket."""

import time
from typing import Final

import zmq

from patterns.bench.measure import beside
from patterns.demos.fair import CLASSES
from patterns.demos.processes import FRAME_MAX_BYTES, Parent
from patterns.fair import FairQueue
from patterns.zeromq.sockets import make_socket

MESSAGES: Final = 20_000
BATCH: Final = 100
#: A queue limit large enough for all messages that are sent before they are served.
ROOM: Final = 1_000


def throughput(parent: Parent, *, queued: bool) -> float:
    """Return the messages per second over PUSH/PULL, served directly or through a three-class fair queue."""
    push, pull = (
        make_socket(parent.context, kind, frame_max_bytes=FRAME_MAX_BYTES, hwm=ROOM)
        for kind in (zmq.PUSH, zmq.PULL)
    )
    pull.bind(parent.endpoint("pull"))
    push.connect(parent.endpoint("pull"))
    queue: FairQueue[bytes] = FairQueue(dict.fromkeys(CLASSES, (BATCH, ROOM)))
    names = [name.encode() for name in CLASSES]
    served = 0
    began = time.perf_counter()
    while served < MESSAGES:
        for number in range(BATCH):
            push.send(names[number % len(names)])
        for _ in range(BATCH):
            name = pull.recv()
            if queued:
                queue.offer(name.decode(), name)
            else:
                served += 1
        if queued:
            served += len(queue.take(BATCH))
    elapsed_s = time.perf_counter() - began
    push.close(0)
    pull.close(0)
    return MESSAGES / elapsed_s


def run() -> None:
    with Parent(__name__, "bench", quiet=True) as parent:
        print("fair: small messages over PUSH–PULL, served directly (baseline) or through a fair queue")
        beside(
            "3 classes",
            lambda: throughput(parent, queued=False),
            lambda: throughput(parent, queued=True),
            "messages/s",
        )
