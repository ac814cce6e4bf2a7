"""Worker pool demo: a gateway and three workers over DEALER/ROUTER, with responses streamed word by word.

With --fault, one worker is killed and another hangs. The gateway detects both and retries their requests, so
every caller gets a complete response. When the hung worker resumes, its stale responses are dropped.
"""

import time
from collections.abc import Iterable
from functools import partial
from typing import Final

import zmq

from patterns.demos.processes import QUANTUM, Child, Parent, play, received, run_until
from patterns.pool import ALIVE, LOST, Effect, Fail, Pool, Probe, Send
from patterns.zeromq.reactor import Reactor

WORKERS: Final = ("left", "middle", "right")
#: The number of concurrent requests per worker.
ROOM: Final = 3
REQUESTS: Final = 12
TEXT: Final = "an answer comes word by word"
WORD_S: Final = 0.05
DEADLINE_S: Final = 20.0

#: Every message is [kind, request, words]. On the ROUTER side, the peer's routing id comes first.
_ASK, _PROBE = b"ask", b"probe"
_WORD, _END, _REFUSED, _HERE = b"word", b"end", b"refused", b"here"


def worker(child: Child, endpoint: str) -> None:
    """Echo each request one word at a time, and reject requests beyond the worker's capacity."""
    socket = child.bound(zmq.ROUTER, endpoint)
    at_work: dict[tuple[bytes, bytes], tuple[float, list[bytes]]] = {}

    def take(limit: int) -> None:
        for peer, kind, request, words in received(socket.recv_multipart, limit):
            if kind == _PROBE:
                socket.send_multipart([peer, _HERE, b"", b""], zmq.NOBLOCK)
            elif len(at_work) == ROOM:
                socket.send_multipart([peer, _REFUSED, request, b""], zmq.NOBLOCK)
            else:
                at_work[peer, request] = (time.monotonic() + WORD_S, words.split())

    def on_round(now: float) -> None:
        for (peer, request), (at, words) in list(at_work.items()):
            if now < at:
                continue
            if words:
                socket.send_multipart([peer, _WORD, request, words.pop(0)], zmq.NOBLOCK)
                at_work[peer, request] = (now + WORD_S, words)
            else:
                socket.send_multipart([peer, _END, request, b""], zmq.NOBLOCK)
                del at_work[peer, request]

    loop = child.reactor(lambda: min((at for at, _ in at_work.values()), default=None), on_round)
    loop.add(socket, take, QUANTUM)
    loop.run()


class Gateway:
    """Routes requests to the least loaded worker process, over one DEALER socket per worker."""

    def __init__(self, parent: Parent) -> None:
        self.pool: Pool[int, str] = Pool()
        self.loop = Reactor(self.pool.wake_at, lambda now: self._apply_effects(self.pool.tick(now)))
        self.asked = self.whole = self.outdated = 0
        self._parent = parent
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        self._words: dict[int, list[str]] = {}

    def start(self, name: str) -> None:
        """Start a worker process. It receives requests once it has answered a probe."""
        self._parent.start("worker", name, self._parent.endpoint(name))
        socket = self._parent.connected(zmq.DEALER, self._parent.endpoint(name))
        self._sockets[name] = socket
        self.loop.add(socket, partial(self._drain, name), QUANTUM)
        self._send(name, _PROBE)

    def ask(self, count: int) -> None:
        now = time.monotonic()
        for _ in range(count):
            self.asked += 1
            self._words[self.asked] = []
            self._apply_effects(self.pool.submit(self.asked, now + DEADLINE_S, now))
        self._parent.say(f"{count} requests: {count - self.pool.waiting} sent, {self.pool.waiting} queued")

    def wait_for_answers(self) -> None:
        run_until(self.loop, lambda: not len(self.pool), "all requests to finish")
        self._parent.say(f"{self.whole} of {self.asked} callers have a complete response")

    def wait_until(self, name: str, state: str) -> None:
        run_until(self.loop, lambda: self.pool.state(name) == state, f"{name} {state}")
        self._parent.say(f"{name} is {state}")

    def _send(self, name: str, kind: bytes, request: bytes = b"", words: bytes = b"") -> None:
        self._sockets[name].send_multipart([kind, request, words], zmq.NOBLOCK)

    def _apply_effects(self, effects: Iterable[Effect[int, str]]) -> None:
        for effect in effects:
            match effect:
                case Send(request, name):
                    self._send(name, _ASK, b"%d" % request, TEXT.encode())
                case Probe(name):
                    self._send(name, _PROBE)
                case Fail(request, reason):
                    self._parent.say(f"request {request} fails: {reason}")

    def _drain(self, name: str, limit: int) -> None:
        for kind, request, word in received(self._sockets[name].recv_multipart, limit):
            now = time.monotonic()
            self.pool.heard(name, now)
            if kind != _HERE:
                self._on_response(name, kind, int(request), word.decode(), now)
            elif self.pool.state(name) is None:
                self._apply_effects(self.pool.add(name, ROOM, now))

    def _on_response(self, name: str, kind: bytes, request: int, word: str, now: float) -> None:
        if self.pool.worker_of(request) != name:
            self.outdated += 1
        elif kind == _REFUSED:
            self._parent.say(f"{name} refuses request {request}")
            self._apply_effects(self.pool.refused(request, now))
        elif kind == _WORD:
            self.pool.began(request)
            self._words[request].append(word)
        else:
            self.whole += " ".join(self._words.pop(request)) == TEXT
            self._apply_effects(self.pool.ended(request, now))


def run(fault: bool) -> None:
    with Parent(__name__, "gateway") as parent:
        gateway = Gateway(parent)
        for name in WORKERS:
            gateway.start(name)
        for name in WORKERS:
            gateway.wait_until(name, ALIVE)
        gateway.ask(REQUESTS)
        gateway.wait_for_answers()
        if fault:
            _break_two(parent, gateway)
        gateway.ask(REQUESTS)
        gateway.pool.drain("middle")
        parent.say("worker middle is draining: it gets no new requests and finishes its current ones")
        run_until(gateway.loop, lambda: gateway.pool.is_idle("middle"), "an idle worker")
        parent.say("worker middle is idle and can be stopped")
        gateway.wait_for_answers()


def _break_two(parent: Parent, gateway: Gateway) -> None:
    parent.kill("left")
    parent.pause("right")
    gateway.ask(REQUESTS)
    for name in ("left", "right"):
        gateway.wait_until(name, LOST)
    gateway.wait_for_answers()
    parent.resume("right")
    gateway.wait_until("right", ALIVE)
    run_until(gateway.loop, lambda: gateway.outdated, "a stale response")
    parent.say("the resumed worker answers requests that others have finished, so its responses are dropped")


if __name__ == "__main__":
    play({"worker": worker})
