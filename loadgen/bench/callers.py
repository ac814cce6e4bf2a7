"""Many callers in one program, one page a call, by the documented clients alone.

What lives here: their threads or tasks, and counting. What must not: processes (driving), the cluster's
operations without a client around them (clients).

Tasks run on asyncio's own loop, which every program has.
"""

import asyncio
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import dws
from loadgen.bench.jobs import Callers, Done
from loadgen.connecting import connect, connect_async

#: Read before it counts, from all over the site: then a client is connected to every server.
_FIRST_PAGES: Final = 50
_UNIQUE_BYTES: Final = 16


class _Calls:
    """What all callers ask for and what came of it, from the moment at which it is made. For any thread."""

    def __init__(self, job: Callers, names: list[str]) -> None:
        self.done = Done(0, job.seconds, 0)
        self._prefix = job.prefix
        self._names = names
        self._drawn = random.Random(f"{job.seed}{job.prefix}")
        self._noise = self._drawn.randbytes(job.size_bytes - _UNIQUE_BYTES)
        self._lock = threading.Lock()
        self._begins_s = time.monotonic() + job.warm_s
        self._ends_s = self._begins_s + job.seconds

    def in_thread(self, client: dws.Client) -> None:
        while time.monotonic() < self._ends_s:
            try:
                self._call(client)
            except dws.DwsError as error:
                self._failed(error)
            else:
                self._succeeded()

    async def in_task(self, client: dws.AsyncClient) -> None:
        while time.monotonic() < self._ends_s:
            try:
                await self._call(client)
            except dws.DwsError as error:
                self._failed(error)
            else:
                self._succeeded()

    def _call(self, client: dws.Client | dws.AsyncClient) -> Any:
        if not self._prefix:
            return client.get(self._drawn.choice(self._names))
        # No two alike: the cluster would know their digests.
        unique = self._drawn.randbytes(_UNIQUE_BYTES)
        return client.put({f"{self._prefix}/{unique.hex()}": unique + self._noise})

    def _succeeded(self) -> None:
        is_counted = self._begins_s <= time.monotonic() < self._ends_s
        with self._lock:
            self.done.total += 1
            self.done.units += is_counted

    def _failed(self, error: dws.DwsError) -> None:
        with self._lock:
            self.done.bad += 1
            self.done.problem = self.done.problem or f"{type(error).__name__}: {error}"


def calls(job: Callers, go: Callable[[], None]) -> Done:
    names = Path(job.names).read_text("utf-8").split("\n")
    if job.way == "tasks":
        return asyncio.run(_by_tasks(job, names, go))
    return _by_threads(job, names, go)


async def _by_tasks(job: Callers, names: list[str], go: Callable[[], None]) -> Done:
    async with connect_async(job.balancer) as client:
        await client.get_many(_first(names))
        go()
        made = _Calls(job, names)
        await asyncio.gather(*(made.in_task(client) for _ in range(job.callers)))
    return made.done


def _by_threads(job: Callers, names: list[str], go: Callable[[], None]) -> Done:
    with ExitStack() as stack:
        # A client that one thread has to itself is made there, as a program would.
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(job.callers)]
        clients = []
        for thread in threads if job.way == "apart" else threads[:1]:
            client = thread.submit(connect, job.balancer).result()
            stack.callback(thread.submit, client.close)
            clients.append(client)
        callers = list(zip(threads, cycle(clients)))
        for thread, client in callers:
            thread.submit(client.get_many, _first(names)).result()
        go()
        made = _Calls(job, names)
        for running in [thread.submit(made.in_thread, client) for thread, client in callers]:
            running.result()
    return made.done


def _first(names: list[str]) -> list[str]:
    return names[:: max(1, len(names) // _FIRST_PAGES)]
