"""One server's pass through a list of jobs: their random data, and their measurement."""

import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil
from typing import Final

from loadgen.bench.checked_requests import Request, Response, send
from loadgen.bench.peers import DriverFailed
from loadgen.bench.process_usage import Nodes, family_cpu_s
from loadgen.bench.run import Run
from patterns.zeromq import interrupts

#: Work that a server does within this time after its last response counts as part of the job.
_SETTLE_S: Final = 0.1
_SMALL_DIVISOR: Final = 25
_WORDS: Final = 400


class Trial:
    """The data and the measurements of one server. The data depends only on the seed and the round.

    A warm-up has fewer requests and other names, and records nothing.
    """

    def __init__(self, run: Run, side: str, processes: Nodes, *, is_warm_up: bool) -> None:
        self.is_warm_up = is_warm_up
        self.random = random.Random(f"{run.result.seed} {run.round} {is_warm_up}")
        self.name = "n" + self._word(3, 8)
        self._run, self._side, self._processes = run, side, processes

    def count(self, full: int) -> int:
        return ceil(full / _SMALL_DIVISOR) if self.is_warm_up or self._run.result.small else full

    def blob(self, about_bytes: int) -> bytes:
        return self.random.randbytes(self._size(about_bytes))

    def text(self, about_bytes: int) -> bytes:
        """Return words with the frequencies of a natural language, so that they compress like one."""
        words, size_bytes = [self._word(1, 5) for _ in range(_WORDS)], self._size(about_bytes)
        weights = [1 / rank for rank in range(1, _WORDS + 1)]
        return " ".join(self.random.choices(words, weights, k=size_bytes // 3)).encode()[:size_bytes]

    @contextmanager
    def job(self, key: str, cpu_s: Callable[[], float] | None = None) -> Iterator[None]:
        """Measure the block. The CPU time is the server's, unless `cpu_s` is another clock."""
        interrupts.check()
        if self.is_warm_up:
            yield
            return
        cpu_s = cpu_s or (lambda: family_cpu_s(self._processes))
        before_s, began_at = cpu_s(), time.monotonic()
        yield
        elapsed_s = time.monotonic() - began_at
        interrupts.sleep(_SETTLE_S)
        self._run.note(f"{self._side}-{key}", 1000 * (cpu_s() - before_s))
        self._run.note(f"{self._side}-{key}-time", 1000 * elapsed_s)

    def send(self, key: str, url: str, requests: Sequence[Request], connections: int = 1) -> list[Response]:
        """Measure a job whose requests are known beforehand."""
        with self.job(key):
            return send(url, requests, connections)

    def require(self, is_right: bool, what: str) -> None:
        if not is_right:
            raise DriverFailed(f"{self._side} returned a wrong result for {what}")

    def _size(self, about_bytes: int) -> int:
        return round(about_bytes * self.random.uniform(0.9, 1.1))

    def _word(self, least_bytes: int, most_bytes: int) -> str:
        return self.random.randbytes(self.random.randint(least_bytes, most_bytes)).hex()


def trials(run: Run, side: str, processes: Nodes) -> Iterator[Trial]:
    """Yield a warm-up, in which the server starts its helpers and loads its code, and then the real trial."""
    run.say(f"everyday jobs: {side}")
    yield Trial(run, side, processes, is_warm_up=True)
    os.sync()
    with run.watched():
        yield Trial(run, side, processes, is_warm_up=False)
