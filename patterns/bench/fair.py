"""Fair queueing benchmark: checks that one client's flood of requests does not starve the other clients.

It runs the fair queueing demo's broker, a fixed pool of two workers, and three clients, each in its own
process. The queue's overhead is measured against serving messages straight from a socket.
"""

import time
from typing import Final

import zmq

from patterns.bench.measure import beside
from patterns.demos.fair import CLASSES, RATE, SERVICE_S, WORKERS, Broker
from patterns.demos.processes import FRAME_MAX_BYTES, Parent, run_for
from patterns.fair import FairQueue
from patterns.zeromq.sockets import make_socket

MODULE: Final = "patterns.demos.fair"
FLOOD: Final = 3000
GROWTH: Final = (50, 100, 200, 400, 800, 1600)
SETTLE_S: Final = 0.5
MEASURED_S: Final = 2.0
MESSAGES: Final = 20_000
BATCH: Final = 100
#: A queue limit large enough for all messages that are sent before they are served.
ROOM: Final = 1_000


def measure(rates: dict[str, int]) -> tuple[Broker, int]:
    """Run the fair queueing demo with `rates` (client name → requests per second). Return the broker, which
    holds the statistics, and the number of worker processes running at the end."""
    with Parent(MODULE, "broker", quiet=True) as parent:
        broker = Broker(parent, rates)
        run_for(broker.loop, SETTLE_S)
        broker.begin_period()
        run_for(broker.loop, MEASURED_S)
        return broker, parent.running("worker")


def floods() -> None:
    capacity = len(WORKERS) / SERVICE_S
    print(f"fair: each client sends {RATE} requests/s ({FLOOD} if flooding); workers serve {capacity:.0f}/s")
    print(
        f"  {'floods':8}"
        + "".join(f"{name + ': served/s':>18}{'refused/s':>11}{'worst ms':>10}" for name in CLASSES)
    )
    for flooding in ("nobody", *CLASSES):
        rates = {name: FLOOD if name == flooding else RATE for name in CLASSES}
        broker, _ = measure(rates)
        print(
            f"  {flooding:8}"
            + "".join(
                f"{broker.served[name] / MEASURED_S:18,.0f}{broker.refused[name] / MEASURED_S:11,.0f}"
                f"{broker.longest_s[name] * 1000:10,.1f}"
                for name in CLASSES
            ),
            flush=True,
        )


def growth() -> None:
    print("fair: rising request rate with a fixed number of workers")
    print(f"  {'sent/s':>8}{'workers':>9}{'served/s':>10}{'refused/s':>11}{'max queued':>13}{'worst ms':>10}")
    for rate in GROWTH:
        broker, workers = measure(dict.fromkeys(CLASSES, rate))
        served, refused = broker.served.total() / MEASURED_S, broker.refused.total() / MEASURED_S
        worst_ms = max(broker.longest_s.values()) * 1000
        print(
            f"  {rate * len(CLASSES):8}{workers:9}{served:10,.0f}{refused:11,.0f}"
            f"{broker.queued_max:13}{worst_ms:10,.1f}",
            flush=True,
        )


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
    with Parent(MODULE, "bench", quiet=True) as parent:
        print("fair: small messages over PUSH–PULL, served directly (baseline) or through a fair queue")
        beside(
            "3 classes",
            lambda: throughput(parent, queued=False),
            lambda: throughput(parent, queued=True),
            "messages/s",
        )
    floods()
    growth()
