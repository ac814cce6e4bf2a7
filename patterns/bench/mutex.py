"""Lock benchmark: measured and predicted messages per acquisition, waiting time and throughput.

It simulates groups of 2 to 64 members in virtual time, runs a few sizes over real sockets with one process
per member, and compares the token ring with a plain PUSH/PULL ring that only forwards the same frames.
The locks of `patterns.easy` are then compared with those of redis-py.
"""

import asyncio
import itertools
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import zmq

from patterns import easy
from patterns.bench.measure import awaited, beside, cpu_beside, free_port, has_redis, peer_module, start_redis
from patterns.demos.mutex_members import REALM, Processes, Work
from patterns.demos.processes import Child, DemoStuck, Parent, play, run_until
from patterns.mutex.group import ALGORITHMS, TOKEN_RING, Timing
from patterns.mutex.interface import Message, pack
from patterns.mutex.measure import ALL, ALONE, LOADS, RARELY, measure, theory
from patterns.mutex.token_ring import TOKEN

SIZES: Final = (2, 4, 8, 16, 32, 64)
SOCKET_SIZES: Final = (2, 4, 8)
ENTRIES: Final = 2000
LOCKS: Final = 200
SEED: Final = 1
SECONDS: Final = 1.0
#: The number of runs per algorithm. The algorithms alternate, and the medians are printed.
ROUNDS: Final = 3
#: The warm-up must cover the creation of the first token, which happens through the search for a lost token.
WARM_S: Final = 1.5
_START_WITHIN_S: Final = 60.0
#: Timeouts long enough that no member is suspected on a busy host.
_TIMING: Final = Timing(
    lease_s=20, margin_s=1, held_max_s=60, retry_s=5, suspect_s=20, rest_s=0, lost_s=0.5, answer_s=0.25
)


def run(sizes: Iterable[int] = SIZES, seconds: float = SECONDS) -> None:
    sizes = tuple(sizes)
    virtual(sizes)
    over_sockets([size for size in SOCKET_SIZES if size <= max(sizes)], seconds)
    size = min(SOCKET_SIZES)
    print(f"\nToken ring against a plain ring (baseline) of {size} processes, {seconds:g} s per run:")
    beside(
        f"lock token passes per second, {size} processes",
        lambda: bare_ring(size, seconds),
        lambda: socket_group(TOKEN_RING, size, ALL, seconds)[1],
        "passes/s",
    )
    print("\nmutex: acquiring and releasing a lock of patterns.easy against one of redis-py")
    if has_redis():
        for interface in ("blocking", "asyncio"):
            compare_locks(interface)


def serve_locks(_child: Child, endpoint: str, directory: str) -> None:
    with easy.LockServer(endpoint, f"{directory}/epoch", lease_s=1):
        sys.stdin.read()


def compare_locks(interface: str) -> None:
    endpoint, names = f"tcp://127.0.0.1:{free_port()}", map(str, itertools.count())
    redis = peer_module("redis.asyncio" if interface == "asyncio" else "redis")

    async def use(locks: Iterable[Any]) -> int:
        for lock in itertools.islice(locks, LOCKS):
            await awaited(lock.acquire())
            await awaited(lock.release())
        return LOCKS

    def batch(make: Callable[[str], Any], *, is_reused: bool) -> Callable[[], int]:
        locks = itertools.repeat(make("one")) if is_reused else map(make, names)
        return lambda: runner.run(use(locks))

    with Parent(__name__, "bench", quiet=True) as parent, asyncio.Runner() as runner:
        parent.start("serve_locks", "locks", endpoint, parent.directory)
        client = redis.Redis(host="127.0.0.1", port=start_redis(parent))
        ours = partial(easy.AsyncLock if interface == "asyncio" else easy.Lock, endpoint)
        for title, is_reused in (("one name", True), ("many names", False)):
            peer, pattern = (batch(make, is_reused=is_reused) for make in (client.lock, ours))
            cpu_beside(f"{interface}, {title}", parent, peer, pattern, at_most=1.5)
        runner.run(awaited(client.connection_pool.disconnect()))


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


def over_sockets(sizes: Iterable[int], seconds: float) -> None:
    print(f"\nReal sockets (ipc), one process per member, medians of {ROUNDS} runs of {seconds:g} s each.")
    host_load = f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f} at the start"
    print(f"Each member releases the lock as soon as it gets it. Host: {host_load}.")
    print("\n| contention | members | algorithm | messages per lock (theory) | wait, ms | locks/s |")
    print("| --- | ---: | --- | ---: | ---: | ---: |")
    for load in (ALL, ALONE):
        for size in sizes:
            rounds = [[socket_group(name, size, load, seconds) for name in ALGORITHMS] for _ in range(ROUNDS)]
            for name, runs in zip(ALGORITHMS, zip(*rounds, strict=True), strict=True):
                messages, rate, wait_s = (statistics.median(column) for column in zip(*runs, strict=True))
                expected = theory(name, size, load, rate)
                print(
                    f"| {load} | {size} | {name} | {messages:.2f} ({expected:.3g}) | {wait_s * 1000:.2f} | "
                    f"{rate:,.0f} |",
                    flush=True,
                )


def socket_group(algorithm: str, size: int, load: str, seconds: float) -> tuple[float, float, float]:
    """Benchmark a lock over sockets. Return (messages per acquisition, acquisitions/s, mean wait in s)."""
    askers = 1 if load == ALONE else size
    work = Work(algorithm, size, askers, 0.0, 0.0, False, WARM_S, seconds, False, _TIMING)
    with Parent("patterns.demos.mutex_members", "bench", quiet=True) as parent:
        group = Processes(parent, work, lambda *_use: None)
        group.start()
        run_until(group.loop, lambda: len(group.reports) >= len(work.numbers), "reports", _START_WITHIN_S)
        total = {
            key: sum(report[key] for report in group.reports)
            for key in ("entries", "sent", "wait_s", "waits")
        }
    if not total["entries"]:
        raise DemoStuck(
            f"{algorithm}: none of {size} members acquired the lock in {seconds:g} s; try a longer run"
        )
    return total["sent"] / total["entries"], total["entries"] / seconds, total["wait_s"] / total["waits"]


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
    play({"passer": passer, "serve_locks": serve_locks})
