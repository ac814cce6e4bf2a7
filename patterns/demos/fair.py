"""Fair queueing demo: three client classes, one broker, and two workers that serve 400 requests per second.

Each class sends 100 requests per second. With --fault, one class sends 3,000: it fills its own queue and gets
only the spare capacity. The other classes are unaffected, and the number of workers stays at two.
"""

import time
from collections import Counter
from typing import Final

import zmq

from patterns.demos.processes import QUANTUM, Asker, Child, Parent, play, run_for, run_until
from patterns.fair import FairQueue
from patterns.zeromq.reactor import Reactor

CLASSES: Final = ("lookup", "upload", "repair")
WORKERS: Final = ("worker-1", "worker-2")
SERVICE_S: Final = 0.005
RATE: Final = 100
FLOOD: Final = 3000
#: Maximum number of queued requests per class. A longer queue would only add latency.
BOUND: Final = 30
TIMEOUT_S: Final = 5.0


def worker(child: Child, endpoint: str) -> None:
    def work(_request: memoryview) -> bytes:
        time.sleep(SERVICE_S)
        return b"done"

    child.reply_with(endpoint, work)


def client(child: Child, endpoint: str, rate: str) -> None:
    """Send requests at a fixed rate regardless of replies (an open loop), like many independent users."""
    asker = Asker(child.context, lambda *_reply: None, lambda _tag: None)
    began = time.monotonic()
    sent = 0

    def on_round(now: float) -> None:
        nonlocal sent
        asker.expire(now)
        for _ in range(min(QUANTUM, int((now - began) * float(rate)) - sent)):
            asker.ask(endpoint, child.who.encode(), None, TIMEOUT_S)
            sent += 1

    loop = child.reactor(lambda: began + (sent + 1) / float(rate), on_round)
    asker.join(loop)
    loop.run()


class Broker:
    """Queues requests by class, passes them to idle workers, and rejects them when a queue is full.

    It starts the workers and the clients, and serves each client once.
    """

    def __init__(self, parent: Parent) -> None:
        self.endpoint = parent.endpoint("broker")
        self.queue: FairQueue[tuple[str, int, float]] = FairQueue(dict.fromkeys(CLASSES, (1, BOUND)))
        self.served: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.longest_s = dict.fromkeys(CLASSES, 0.0)
        self.idle = [parent.endpoint(name) for name in WORKERS]
        self.service = parent.service(self.endpoint, self._on_request)
        self.asker = Asker(parent.context, self._done, self._lost)
        self.loop = Reactor(self.asker.requester.wake_at, self._dispatch, longest_wait_s=0.1)
        self.loop.add(self.service.socket, self.service.drain, QUANTUM)
        self.asker.join(self.loop)
        for name in WORKERS:
            parent.start("worker", name, parent.endpoint(name))
        for name in CLASSES:
            parent.start("client", name, self.endpoint, RATE)
        run_until(self.loop, lambda: all(self.served[name] for name in CLASSES), "all classes served")

    def begin_period(self) -> None:
        self.served.clear()
        self.refused.clear()
        self.longest_s = dict.fromkeys(CLASSES, 0.0)

    def _on_request(self, peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
        name = bytes(body).decode()
        token = self.service.replier.defer(peer, frame)
        if not self.queue.offer(name, (name, token, time.monotonic())):
            self.refused[name] += 1
            self.service.send(*self.service.replier.resolve(token, b"busy"))

    def _dispatch(self, now: float) -> None:
        self.asker.expire(now)
        while self.idle and len(self.queue):
            [(name, token, since)] = self.queue.take(1)
            self.longest_s[name] = max(self.longest_s[name], now - since)
            endpoint = self.idle.pop()
            self.asker.ask(endpoint, name.encode(), (endpoint, name, token), TIMEOUT_S)

    def _done(self, tag: tuple[str, str, int], body: bytes, _data: bytes) -> None:
        endpoint, name, token = tag
        self.idle.append(endpoint)
        self.served[name] += 1
        self.service.send(*self.service.replier.resolve(token, body))

    def _lost(self, tag: tuple[str, str, int]) -> None:
        raise RuntimeError(f"worker {tag[0]} did not reply within {TIMEOUT_S:g} s")


def run(fault: bool) -> None:
    with Parent(__name__, "broker") as parent:
        broker = Broker(parent)
        _report_each_second(parent, broker, 2)
        if fault:
            parent.kill("lookup")
            parent.start("client", "lookup", broker.endpoint, FLOOD)
            capacity = len(WORKERS) / SERVICE_S
            parent.say(f"client 'lookup' now sends {FLOOD} requests/s; the workers serve only {capacity:.0f}")
            run_until(broker.loop, lambda: broker.refused["lookup"], "a full queue")
            _report_each_second(parent, broker, 3)
        parent.say(f"no workers were added: {parent.running('worker')} workers, as at the beginning")


def _report_each_second(parent: Parent, broker: Broker, seconds: int) -> None:
    for _ in range(seconds):
        broker.begin_period()
        run_for(broker.loop, 1)
        for name in CLASSES:
            parent.say(
                f"{name}: {broker.served[name]:4} served, {broker.refused[name]:4} refused, "
                f"longest wait {broker.longest_s[name] * 1000:5.1f} ms"
            )


if __name__ == "__main__":
    play({"worker": worker, "client": client})
