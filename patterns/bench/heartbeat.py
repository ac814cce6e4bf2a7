"""Heartbeat benchmark: the CPU cost of watching 1,000 peers that each send four heartbeats per second.

Each peer is a PUB socket with its own connection, and the watcher has one SUB socket. The baseline only
receives from that socket in a loop. CPU time covers the whole process, including libzmq's I/O thread.
"""

import time
from typing import Final

import zmq

from patterns.bench.measure import verdict
from patterns.demos.processes import QUANTUM, Child, Parent, play, received
from patterns.heartbeat import ALIVE, Beater, Watcher, parse
from patterns.zeromq.reactor import Reactor

REALM: Final = b"bench of pattern"
PEERS: Final = 1000
PROCESSES: Final = 2
BEAT_S: Final = 0.25
MEASURED_S: Final = 8.0
READY_WITHIN_S: Final = 60.0
MUST_STAY_UNDER: Final = 0.1


def peers(child: Child, endpoint: str, first: str, count: str) -> None:
    """Send the heartbeats of many peers, spread evenly over the heartbeat interval."""
    beaters = [
        (child.connected(zmq.PUB, endpoint), Beater(REALM, number.to_bytes(16, "big"), 1))
        for number in range(int(first), int(first) + int(count))
    ]
    began = time.monotonic()
    sent = 0

    def on_round(now: float) -> None:
        nonlocal sent
        while sent < (now - began) / BEAT_S * len(beaters):
            socket, beater = beaters[sent % len(beaters)]
            socket.send(beater.beat(b""), zmq.NOBLOCK)
            sent += 1

    child.reactor(lambda: time.monotonic() + 0.005, on_round).run()


class Listener:
    """Runs the heartbeat failure detector in an event loop, registering each peer at its first heartbeat."""

    def __init__(self, socket: "zmq.Socket[bytes]") -> None:
        self.watcher = Watcher(suspect_s=0.75, down_dead_s=3, dead_s=15)
        self.heard = 0
        self.changes = 0
        self._socket = socket
        self.loop = Reactor(self.watcher.wake_at, self._check_timeouts)
        self.loop.add(socket, self._drain, QUANTUM)
        self.alive: set[bytes] = set()

    def _drain(self, limit: int) -> None:
        now = time.monotonic()
        for frame in received(self._socket.recv, limit):
            _, peer, incarnation, sequence, _ = parse(frame)
            if peer not in self.alive:
                self.alive.add(peer)
                self.watcher.join(peer, incarnation, now)
            self.changes += len(self.watcher.beat(peer, incarnation, sequence, now))
            self.heard += 1

    def _check_timeouts(self, now: float) -> None:
        self.changes += len(self.watcher.poll(now))


def measured(listener: Listener) -> tuple[float, int]:
    """Run the heartbeat failure detector and return (fraction of a CPU core used, heartbeats received)."""
    heard, cpu_s, began = listener.heard, time.process_time(), time.monotonic()
    while time.monotonic() - began < MEASURED_S:
        listener.loop.run_once()
    return (time.process_time() - cpu_s) / (time.monotonic() - began), listener.heard - heard


def bare(socket: "zmq.Socket[bytes]") -> tuple[float, int]:
    """Run a plain receive loop and return (fraction of a CPU core used, heartbeats received)."""
    received, cpu_s, began = 0, time.process_time(), time.monotonic()
    while time.monotonic() - began < MEASURED_S:
        socket.recv()
        received += 1
    return (time.process_time() - cpu_s) / (time.monotonic() - began), received


def run() -> None:
    print(f"heartbeat: {PEERS} peers, each sending every {BEAT_S:g} s, measured for {MEASURED_S:g} s")
    with Parent(__name__, "watcher", quiet=True) as parent:
        socket = parent.bound(zmq.SUB, parent.endpoint("beats"))
        socket.setsockopt(zmq.SUBSCRIBE, b"")
        each = PEERS // PROCESSES
        for number in range(PROCESSES):
            parent.start("peers", f"peers-{number}", parent.endpoint("beats"), number * each, each)
        listener = Listener(socket)
        give_up = time.monotonic() + READY_WITHIN_S
        while len(listener.alive) < PEERS:
            if time.monotonic() > give_up:
                raise TimeoutError(f"only {len(listener.alive)} of {PEERS} peers up in {READY_WITHIN_S:g} s")
            listener.loop.run_once()
        share, beats = measured(listener)
        alive = sum(listener.watcher.state(peer) == ALIVE for peer in listener.alive)
        bare_share, bare_beats = bare(socket)
        print(f"  plain SUB: {bare_share:.1%} of a core for {bare_beats / MEASURED_S:,.0f} heartbeats/s")
        print(
            f"  failure detector: {share:.1%} of a core for {beats / MEASURED_S:,.0f} heartbeats/s, "
            f"{alive} of {PEERS} peers alive, {listener.watcher.counters['lost-beats']} heartbeats lost; "
            f"CPU target under {MUST_STAY_UNDER:.0%}: {verdict(share < MUST_STAY_UNDER)}"
        )


if __name__ == "__main__":
    play({"peers": peers})
