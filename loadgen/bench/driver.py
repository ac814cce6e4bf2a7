"""A program whose tasks share one client, and each read or write one page after the other.

`python -m loadgen.bench.driver JOB` takes a `Job` as JSON, and prints a `Done` as JSON. The tasks run on
asyncio's own loop, which every program has.
"""

import asyncio
import gc
import random
import sys
import time
from typing import Final

import msgspec
from msgspec import Struct

import dws
from loadgen.connecting import connect_async
from patterns.zeromq.process import prepare_process

TASKS: Final = 16
#: So many pages are read beforehand, which connects the client to every web server.
_FIRST_PAGES: Final = 50
_UNIQUE_BYTES: Final = 16


class Job(Struct):
    """The load on a cluster that stores `page_names(pages)`."""

    balancer: str
    writes: bool
    pages: int
    size_bytes: int
    seconds: float
    warm_s: float
    seed: int


class Done(Struct):
    """The result of a job. `counted` leaves out the calls of the warm-up."""

    counted: int = 0
    bad: int = 0
    problem: str = ""


def page_names(count: int) -> list[str]:
    return [f"/page/{number}" for number in range(count)]


async def _run(job: Job) -> Done:
    names, drawn, done = page_names(job.pages), random.Random(job.seed), Done()
    noise = drawn.randbytes(job.size_bytes - _UNIQUE_BYTES)

    async def call_repeatedly(client: dws.AsyncClient, begins_s: float, ends_s: float) -> None:
        while time.monotonic() < ends_s:
            try:
                if job.writes:
                    # The cluster would recognize the digest of a repeated page.
                    unique = drawn.randbytes(_UNIQUE_BYTES)
                    await client.put({f"/tasks/{unique.hex()}": unique + noise})
                else:
                    await client.get(drawn.choice(names))
            except dws.DwsError as error:
                done.bad += 1
                done.problem = done.problem or f"{type(error).__name__}: {error}"
            else:
                done.counted += begins_s <= time.monotonic() < ends_s

    async with connect_async(job.balancer) as client:
        await client.get_many(names[:: max(1, len(names) // _FIRST_PAGES)])
        gc.collect()
        gc.freeze()
        begins_s = time.monotonic() + job.warm_s
        ends_s = begins_s + job.seconds
        await asyncio.gather(*(call_repeatedly(client, begins_s, ends_s) for _ in range(TASKS)))
    return done


if __name__ == "__main__":
    prepare_process()
    print(msgspec.json.encode(asyncio.run(_run(msgspec.json.decode(sys.argv[1], type=Job)))).decode())
