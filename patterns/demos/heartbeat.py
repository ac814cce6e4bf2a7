"""Heartbeat demo: three peers send four heartbeats per second, and a watcher reports which are alive.

With --fault, one peer hangs with its connection open. Another is killed and restarted, and then a heartbeat
from before its restart arrives late.
"""

import time
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import zmq

from patterns.demos.processes import QUANTUM, Child, Parent, play, received, run_for, run_until
from patterns.heartbeat import ALIVE, DEAD, SUSPECT, Beater, Watcher, parse
from patterns.zeromq.reactor import Reactor

REALM: Final = b"demo of patterns"
BEAT_S: Final = 0.25
SUSPECT_S: Final = 0.75
DOWN_DEAD_S: Final = 1.5
DEAD_S: Final = 2.0
NAMES: Final = ("red", "green", "blue")


def peer_id(name: str) -> bytes:
    return blake2b(name.encode(), digest_size=16).digest()


def peer(child: Child, endpoint: str, incarnation: str) -> None:
    """Send heartbeats until the process is killed."""
    socket = child.connected(zmq.PUB, endpoint)
    beater = Beater(REALM, peer_id(child.who), int(incarnation))
    next_at = time.monotonic()

    def on_round(now: float) -> None:
        nonlocal next_at
        if now >= next_at:
            socket.send(beater.beat(b""), zmq.NOBLOCK)
            next_at = now + BEAT_S

    child.reactor(lambda: next_at, on_round).run()


class Watching:
    """Passes heartbeats from a SUB socket to a failure detector, and prints each peer's state changes."""

    def __init__(self, parent: Parent, endpoint: str) -> None:
        self.watcher = Watcher(SUSPECT_S, DOWN_DEAD_S, DEAD_S)
        self.names = {peer_id(name): name for name in NAMES}
        self.heard = self.told = 0
        self.lives: dict[str, int] = {}
        """Each peer's incarnation (a number that rises with each restart), from its latest heartbeat."""
        self.socket = parent.bound(zmq.SUB, endpoint)
        self.socket.setsockopt(zmq.SUBSCRIBE, b"")
        self.loop = Reactor(self.watcher.wake_at, self._check_timeouts)
        self.loop.add(self.socket, self._drain, QUANTUM)
        self._parent = parent

    def states(self) -> dict[str, str | None]:
        return {name: self.watcher.state(key) for key, name in self.names.items()}

    def take(self, frame: bytes, now: float) -> None:
        _, key, incarnation, sequence, _ = parse(frame)
        self.heard += 1
        self.lives[self.names[key]] = incarnation
        before = self.watcher.counters.copy()
        # Only a peer's first incarnation joins implicitly. The parent process registers later ones.
        if self.watcher.state(key) is None:
            self._report(self.watcher.join(key, incarnation, now))
            self._parent.say(f"peer {self.names[key]} is new: {ALIVE}")
        self._report(self.watcher.beat(key, incarnation, sequence, now))
        for what, count in (self.watcher.counters - before).items():
            self._parent.say(f"heartbeat {incarnation}.{sequence} of {self.names[key]}: {what} +{count}")

    def wait_until(self, name: str, state: str) -> None:
        run_until(self.loop, lambda: self.states()[name] == state, f"{name} {state}")

    def _drain(self, limit: int) -> None:
        for frame in received(self.socket.recv, limit):
            self.take(frame, time.monotonic())

    def _check_timeouts(self, now: float) -> None:
        # Queued heartbeats arrived in time, so read them before checking for timeouts.
        if not self.socket.poll(0):
            self._report(self.watcher.poll(now))

    def _report(self, changes: Iterable[tuple[bytes, str]]) -> None:
        for key, state in changes:
            self.told += 1
            self._parent.say(f"peer {self.names[key]} is {state}")


def run(fault: bool) -> None:
    with Parent(__name__, "watcher") as parent:
        endpoint = parent.endpoint("beats")
        watching = Watching(parent, endpoint)
        for name in NAMES:
            parent.start("peer", name, endpoint, 1)
        for name in NAMES:
            watching.wait_until(name, ALIVE)
        heard, told = watching.heard, watching.told
        run_for(watching.loop, 2)
        beats, changes = watching.heard - heard, watching.told - told
        parent.say(f"in 2 s the watcher got {beats} heartbeats and reported {changes} peer state changes")
        if fault:
            _hang(parent, watching)
            _restart(parent, watching, endpoint)


def _hang(parent: Parent, watching: Watching) -> None:
    parent.pause("red")
    watching.wait_until("red", SUSPECT)
    parent.say(f"{SUSPECT_S:g} s of silence does not prove a crash, but peer red should get no new work")
    watching.wait_until("red", DEAD)
    parent.resume("red")
    watching.wait_until("red", ALIVE)
    parent.say("peer red was only paused: silence does not prove that a peer has stopped")


def _restart(parent: Parent, watching: Watching, endpoint: str) -> None:
    late = Beater(REALM, peer_id("blue"), 1).beat(b"")
    parent.kill("blue")
    watching.wait_until("blue", DEAD)
    parent.start("peer", "blue", endpoint, 2)
    parent.say("peer blue has restarted and is registered as incarnation 2 (its second run)")
    watching.watcher.join(peer_id("blue"), 2, time.monotonic())
    run_until(watching.loop, lambda: watching.lives["blue"] == 2, "a heartbeat from the restarted peer")
    watching.wait_until("blue", ALIVE)
    parent.say("a heartbeat that peer blue sent before its restart arrives late")
    watching.take(late, time.monotonic())
    parent.say(f"peer blue is {watching.states()['blue']}; only its heartbeats since the restart count")


if __name__ == "__main__":
    play({"peer": peer})
