"""Compares the throughput of a pattern with a baseline by running the two alternately.

Each round runs both back to back, so that background load affects them equally. The result is the median of
the ratios. The best rate of each is printed too, because background load can only slow a run down.
"""

import importlib.util
import shutil
import socket
import statistics
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import zmq

from patterns.demos.processes import FRAME_MAX_BYTES, QUANTUM, DemoStuck, Parent
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Reactor

#: Use many short rounds, because on a busy host every long round would be disturbed.
ROUNDS: Final = 25
_Tag = TypeVar("_Tag")


class Caller(ABC, Generic[_Tag]):
    """A benchmark's client of one child process. Its event loop raises TimeoutError if a call expires."""

    quantum = QUANTUM

    def __init__(self, parent: Parent, child: str) -> None:
        self._endpoint = parent.endpoint(child)
        self._requester: Requester[_Tag] = Requester(1)
        self._calls = Calls(parent.context, self._requester, self._on_socket, frame_max_bytes=FRAME_MAX_BYTES)
        self._loop = Reactor(self._requester.wake_at, self._round)

    def close(self) -> None:
        self._calls.close()

    @abstractmethod
    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        """Handle up to `limit` replies."""

    def _on_socket(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        if added:
            self._loop.add(socket, partial(self._drain, socket), self.quantum)
        else:
            self._loop.remove(socket)

    def _round(self, now: float) -> None:
        if self._requester.expire(now):
            raise TimeoutError(f"{self._endpoint} did not reply in time")


def beside(
    title: str,
    bare: Callable[[], float],
    pattern: Callable[[], float],
    unit: str,
    *,
    at_least: float | None = None,
) -> float:
    """Benchmark a pattern and its baseline alternately. Print and return their median throughput ratio."""
    rounds = [(bare(), pattern()) for _ in range(ROUNDS)]
    base, measured = max(rate for rate, _ in rounds), max(rate for _, rate in rounds)
    middle = statistics.median(pattern_rate / bare_rate for bare_rate, pattern_rate in rounds)
    target = "" if at_least is None else f"; target {at_least:.0%}: {verdict(middle >= at_least)}"
    print(
        f"  {title}: {middle:.0%} of baseline{target}; "
        f"best rates: baseline {base:,.0f} {unit}, pattern {measured:,.0f}",
        flush=True,
    )
    return middle


def cpu_beside(
    title: str, parent: Parent, peer: Callable[[], int], pattern: Callable[[], int], *, at_most: float
) -> None:
    """Print the CPU time of a pattern's operation relative to a peer's, summed over all processes.

    `peer` and `pattern` each run a short batch of operations and return their number.
    """

    def cost_us(batch: Callable[[], int]) -> float:
        before_s, count = parent.cpu_s(), batch()
        return (parent.cpu_s() - before_s) / count * 1e6

    _warm_up, *rounds = [(cost_us(peer), cost_us(pattern)) for _ in range(ROUNDS + 1)]
    middle = statistics.median(pattern_us / peer_us for peer_us, pattern_us in rounds)
    base, measured = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"  {title}: {middle:.2f} of the peer's CPU time; target {at_most:g}: {verdict(middle <= at_most)}; "
        f"peer {base:,.0f} us, pattern {measured:,.0f} us",
        flush=True,
    )


def peer_module(name: str) -> Any:
    """Import a library to compare with. If the comparison cannot run, say why and return None."""
    if sys.platform == "linux" and importlib.util.find_spec(name):
        return importlib.import_module(name)
    print(f"  skipped: this comparison needs Linux and the module {name}")
    return None


def has_redis() -> bool:
    if shutil.which("redis-server") is None:
        print("  skipped: this comparison needs the program redis-server")
        return False
    return peer_module("redis") is not None


def start_redis(parent: Parent, directory: Path | None = None) -> int:
    """Start Redis and return its port. With a directory, Redis syncs each write before it replies."""
    port, options = free_port(), ["--bind", "127.0.0.1", "--save", "", "--logfile", "/dev/null"]
    if directory is not None:
        options += "--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"
        options += "--auto-aof-rewrite-percentage", "0"
    parent.start_program("redis", "redis-server", "--port", port, *options)
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return port
        time.sleep(0.05)
    raise DemoStuck("redis-server did not start within 30 s")


async def awaited(outcome: Any) -> Any:
    """Return the result of a blocking or an async call, so that one benchmark serves both interfaces."""
    return await outcome if hasattr(outcome, "__await__") else outcome


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def verdict(reached: bool) -> str:
    return "reached" if reached else "NOT REACHED"
