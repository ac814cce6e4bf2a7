"""The history rows: writes with and without history, an undo, and a page with very many versions.

The buckets with and without history are in separate clusters, so that neither pays for the other's catalog.
Bulk writes use batches of 1,000 pages, as `dws put` and `dws rm` do. Single writes come from concurrent
callers, as from the clients of a gateway.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, TypeVar

import dws
from dws.protocol.limits import BATCH_MAX_PAGES, KIB
from dws.tenancy.history import DEFAULT_HISTORY_S
from loadgen.bench import table
from loadgen.bench.driving import DriverFailed
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages
from loadgen.bench.web_servers import web_cluster
from patterns.zeromq import interrupts

_PAGE_BYTES: Final = KIB
_BULK_CALLERS: Final = 4
_SINGLE_CALLERS: Final = 16
#: The share of the pages that is also written one at a time.
_SINGLE_SHARE: Final = 10
#: The two sides take turns, so that a change of the machine's speed affects both.
_TURNS: Final = 10
_TIMEOUT_S: Final = 60.0

_Item = TypeVar("_Item")
_Write = Callable[[dws.AsyncClient, Sequence[str]], Awaitable[object]]


async def _put(client: dws.AsyncClient, names: Sequence[str]) -> None:
    extras = {name: {"origin": name} for name in names}
    await client.put({name: os.urandom(_PAGE_BYTES) for name in names}, extras=extras)


async def _remove(client: dws.AsyncClient, names: Sequence[str]) -> None:
    await client.remove(names)


def _chunks(items: Sequence[_Item], size: int) -> Iterator[Sequence[_Item]]:
    return (items[start : start + size] for start in range(0, len(items), size))


async def _elapsed_s(client: dws.AsyncClient, write: _Write, names: Sequence[str], is_bulk: bool) -> float:
    batches = _chunks(names, BATCH_MAX_PAGES if is_bulk else 1)

    async def caller() -> None:
        for batch in batches:
            interrupts.check()
            await write(client, batch)

    began = time.monotonic()
    await asyncio.gather(*(caller() for _ in range(_BULK_CALLERS if is_bulk else _SINGLE_CALLERS)))
    return time.monotonic() - began


async def _compare(
    clients: dict[str, dws.AsyncClient], kind: str, write: _Write, names: Sequence[str], is_bulk: bool
) -> dict[str, float]:
    """Write `names` through each client in turns, and return the pages per second by row."""
    elapsed_s = dict.fromkeys(clients, 0.0)
    for turn, some in enumerate(_chunks(names, len(names) // _TURNS)):
        for side in list(clients)[:: -1 if turn % 2 else 1]:
            elapsed_s[side] += await _elapsed_s(clients[side], write, some, is_bulk)
    return {f"{side}-{kind}": len(names) / seconds for side, seconds in elapsed_s.items()}


async def _write_rates(endpoints: dict[str, str], count: int) -> dict[str, float]:
    names = [f"/bench/data/{number % 256:02x}/{os.urandom(32).hex()}" for number in range(count)]
    singles = names[: count // _SINGLE_SHARE]
    async with (
        dws.connect_async(endpoints["plain"], timeout_s=_TIMEOUT_S) as plain,
        dws.connect_async(endpoints["history"], timeout_s=_TIMEOUT_S) as history,
    ):
        await plain.create_bucket("bench", history_s=0)
        await history.create_bucket("bench", history_s=DEFAULT_HISTORY_S)
        compare = partial(_compare, {"plain": plain, "history": history})
        rates = await compare("upload", _put, names, True)
        rates |= await compare("replace", _put, names, True)
        rates |= await compare("put-one", _put, singles, False)
        rates |= await compare("rm-one", _remove, singles, False)
        await compare("upload", _put, singles, True)
        before, good_at = [record async for record in history.list("/bench/")], time.time()
        rates |= await compare("rm", _remove, names, True)
        began = time.monotonic()
        await history.undo("/bench/", good_at)
        rates["history-undo"] = count / (time.monotonic() - began)
        if before != [record async for record in history.list("/bench/")]:
            raise DriverFailed("the undo did not bring back the same pages, types and metadata")
        # A read verifies each page against the digest that was just compared.
        for some in _chunks(names, BATCH_MAX_PAGES):
            await history.get_many(some)
    return rates


def _endpoint(run: Run, directory: Path, stack: ExitStack) -> str:
    directory.mkdir()
    return stack.enter_context(web_cluster(run, directory)).supervisor.endpoint


def measure_history(run: Run, directory: Path) -> None:
    count = run.sizes.listed_objects
    run.say(f"{count:,} pages of 1 KiB are written and removed, with and without history")
    with ExitStack() as stack:
        endpoints = {side: _endpoint(run, directory / side, stack) for side in ("plain", "history")}
        with run.watched():
            rates = asyncio.run(_write_rates(endpoints, count))
    for key in filter(run.wants, rates):
        run.note(key, rates[key])


def _call_us(call: Callable[[], object], seconds: float) -> float:
    calls, began = 0, time.monotonic()
    while (elapsed_s := time.monotonic() - began) < seconds or not calls:
        call()
        calls += 1
    return 1e6 * elapsed_s / calls


def measure_versions(run: Run, directory: Path) -> None:
    counts = {"one": 1, "many": run.sizes.listed_objects}
    run.say(f"a page with one version, and one with {counts['many']:,}")
    with ExitStack() as stack:
        clients = {}
        for size, count in counts.items():
            client = clients[size] = stack.enter_context(dws.connect(_endpoint(run, directory / size, stack)))
            client.create_bucket("bench")
            for _ in range(count):
                interrupts.check()
                client.put({"/bench/page": os.urandom(_PAGE_BYTES)})
        results: dict[str, list[float]] = {key: [] for key in table.VERSIONS}
        with run.watched():
            for _ in range(_TURNS):
                for size, client in clients.items():
                    read, listing = partial(client.get, "/bench/page"), partial(client.listing, "/bench/")
                    results[f"versions-read-{size}"].append(_call_us(read, run.seconds / _TURNS))
                    results[f"versions-list-{size}"].append(_call_us(listing, run.seconds / _TURNS))
    for key in filter(run.wants, results):
        run.note(key, median(results[key]))


HISTORY_STAGES: Final[Stages] = (
    (tuple(table.HISTORY), measure_history),
    (tuple(table.VERSIONS), measure_versions),
)
