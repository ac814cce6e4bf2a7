"""HTTP/1.1 requests whose responses are compared with the expected content, and the time that they take."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.people import PATIENCE_S, read_head


class Request(NamedTuple):
    head: bytes
    expected_body: bytes


async def time_requests(url: str, requests: Sequence[Request], connections: int) -> float:
    """Send the requests as fast as possible over new connections, and return the seconds that it took."""
    remaining = iter(requests)

    async def work() -> None:
        async with _connection(url) as send:
            for request in remaining:
                await send(request)

    began_at = time.monotonic()
    await _gather(url, (work() for _ in range(connections)))
    return time.monotonic() - began_at


async def response_times(
    url: str, requests: Sequence[Request], connections: int, every_s: float, is_over: Callable[[], bool]
) -> list[float]:
    """Send a request every `every_s`, until none is left or `is_over` returns True.

    Return the response times, from when each request was due. A stall thus counts for each delayed request.
    """
    remaining, began_at = enumerate(requests, 1), time.monotonic()
    waits_s: list[float] = []

    async def work() -> None:
        async with _connection(url) as send:
            for number, request in remaining:
                due_at = began_at + number * every_s
                await asyncio.sleep(due_at - time.monotonic())
                if waits_s and is_over():
                    return
                await send(request)
                waits_s.append(time.monotonic() - due_at)

    await _gather(url, (work() for _ in range(connections)))
    return waits_s


async def _gather(url: str, workers: Iterable[Awaitable[None]]) -> None:
    try:
        await asyncio.gather(*workers)
    except (DriverFailed, OSError, EOFError) as error:
        raise DriverFailed(f"a request to {url} failed: {error!r}") from error


@asynccontextmanager
async def _connection(url: str) -> AsyncIterator[Callable[[Request], Awaitable[None]]]:
    parts = urlsplit(url)
    reader, writer = await asyncio.open_connection(parts.hostname, parts.port)

    async def send(request: Request) -> None:
        async with asyncio.timeout(PATIENCE_S):
            writer.write(request.head)
            await read_head(reader)
            if await reader.readexactly(len(request.expected_body)) != request.expected_body:
                raise DriverFailed("wrong content")

    try:
        yield send
    finally:
        writer.transport.abort()
