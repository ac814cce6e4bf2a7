"""Lock benchmark: measured and predicted messages per acquisition, waiting time and throughput.

It simulates groups of 2 to 64 members in virtual time, and compares the token ring with a plain PUSH/PULL
ring that only forwards the same frames.
"""

import statistics
import sys
import time
from collections.abc import Iterable
from typing import Final

import zmq

from patterns.demos.mutex_members import REALM, Processes, Work
from patterns.demos.processes import Child, DemoStuck, Parent, play, run_until
from patterns.mutex.group import ALGORITHMS, TOKEN_RING, Timing
from patterns.mutex.interface import Message, pack
from patterns.mutex.measure import LOADS, RARELY, measure
from patterns.mutex.token_ring import TOKEN

SIZES: Final = (2, 4, 8, 16, 32, 64)
RING_SIZE: Final = 2
ENTRIES: Final = 2000
#: Use many short rounds, because on a busy host every long round would be disturbed.
ROUNDS: Final = 25
SEED: Final = 1
SECONDS: Final = 1.0
#: The warm-up must cover the creation of the first token, which happens through the search for a lost token.
WARM_S: Final = 1.5
_START_WITHIN_S: Final = 60.0
#: Timeouts long enough that no member is suspected on a busy host.
_TIMING: Final = Timing(
    lease_s=20, margin_s=1, held_max_s=60, retry_s=5, suspect_s=20, rest_s=0, lost_s=0.5, answer_s=0.25
)


def run(sizes: Iterable[int] = SIZES, seconds: float = SECONDS) -> None:
    virtual(sizes)
    print(f"\nToken ring against a plain ring (baseline) of {RING_SIZE} processes, {seconds:g} s per run:")
    rounds = [(bare_ring(RING_SIZE, seconds), token_ring(RING_SIZE, seconds)) for _ in range(ROUNDS)]
    ratio = statistics.median(lock_rate / bare_rate for bare_rate, lock_rate in rounds)
    # Background load can only slow a run down, so the best rates are the most reliable.
    bare, lock = map(max, zip(*rounds, strict=True))
    print(f"  {ratio:.0%} of baseline; best rates: baseline {bare:,.0f} passes/s, lock {lock:,.0f}")


def virtual(sizes: Iterable[int]) -> None:
    print(f"Simulated time, {ENTRIES} entries (lock acquisitions) per run, seed {SEED}.")
    print("Messages take 1 ms on average, and each process releases the lock as soon as it gets it.")
    print("wait: the time from a lock request to its grant, in multiples of the mean message delay.")
    for load in LOADS:
        print(
            f"\n| {load}: n |"
            + "".join(f" {name}: messages (theory) | wait | entries/s |" for name in ALGORITHMS)
        )
        print("| ---: |" + " ---: |" * 3 * len(ALGORITHMS))
        for size in sizes:
            cells = []
            for name in ALGORITHMS:
                found = measure(name, size, load, ENTRIES, SEED)
                about = "≈ " if load == RARELY and name == TOKEN_RING else ""
                cells.append(
                    f"{found.messages:.2f} ({about}{found.theory:.3g}) | {found.wait:.1f} | "
                    f"{found.entries_a_second:,.0f}"
                )
            print(f"| {size} | " + " | ".join(cells) + " |", flush=True)


def token_ring(size: int, seconds: float) -> float:
    """Return the token ring lock's acquisitions per second, with one process for each member."""
    work = Work(TOKEN_RING, size, 0.0, 0.0, False, WARM_S, seconds, False, _TIMING)
    with Parent("patterns.demos.mutex_members", "bench", quiet=True) as parent:
        group = Processes(parent, work, lambda *_use: None)
        group.start()
        run_until(group.loop, lambda: len(group.entries) >= size, "reports", _START_WITHIN_S)
    if not any(group.entries):
        raise DemoStuck(f"none of {size} members acquired the lock in {seconds:g} s; try a longer run")
    return sum(group.entries) / seconds


def bare_ring(size: int, seconds: float) -> float:
    """Measure the token ring lock's baseline: hops per second in a ring that only forwards one frame."""
    with Parent(__name__, "bench", quiet=True) as parent:
        reports = parent.bound(zmq.PULL, parent.endpoint("reports"))
        reports.setsockopt(zmq.RCVTIMEO, int((_START_WITHIN_S + seconds) * 1000))
        for number in range(size):
            parent.start("passer", f"passer-{number}", number, size, seconds, parent.endpoint(""))
        passes = int(reports.recv())
    return passes * size / seconds


def passer(child: Child, number: str, size: str, seconds: str, prefix: str) -> None:
    """Run one process of the benchmark's baseline, a ring that forwards a frame. Process 0 counts laps."""
    incoming = child.bound(zmq.PULL, f"{prefix}passer-{number}")
    outgoing = child.connected(zmq.PUSH, f"{prefix}passer-{(int(number) + 1) % int(size)}")
    incoming.setsockopt(zmq.RCVTIMEO, int(_START_WITHIN_S * 1000))
    receive, send = incoming.recv, outgoing.send
    if int(number):
        while True:
            send(receive())
    send(pack(REALM, Message(TOKEN, 0, fence=1, members=tuple(range(int(size))))))
    send(receive())
    rounds, end = 0, time.monotonic() + float(seconds)
    while time.monotonic() < end:
        send(receive())
        rounds += 1
    reports = child.connected(zmq.PUSH, f"{prefix}reports")
    reports.send(b"%d" % rounds)
    # Wait to be killed by the parent, because exiting now would discard the queued report.
    sys.stdin.read()


if __name__ == "__main__":
    play({"passer": passer})
