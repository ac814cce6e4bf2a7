"""One client for all tasks of a loop, or all threads of a program, with a real cluster."""

import asyncio
import gc
import io
import os
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import dws
from dws.protocol.limits import MIB
from dws.protocol.messages import ABSENT
from dws.sdk.inputs.sources import SizedStream
from tests.cluster.actions import unused_endpoint
from tests.support.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

#: For what hangs.
WITHIN_S = 120.0
LARGE = random.Random(0).randbytes(3 * MIB + 5)


@pytest.fixture(scope="module")
def running(shared_nodes: NodeCluster) -> NodeCluster:
    shared_nodes.admin.put({"/small": b"small", "/large": LARGE})
    return shared_nodes


def on_a_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), WITHIN_S))

    return run


def connect(running: NodeCluster, **options: Any) -> dws.AsyncClient:
    return dws.connect_async(running.endpoint, timeout_s=WITHIN_S, **options)


def sent(observer: Mock, kind: str) -> list[Any]:
    """The fields of each request of that kind."""
    requests = [msgspec.msgpack.decode(call.args[3]) for call in observer.sent.call_args_list]
    return [request[1:] for request in requests if request[0] == kind]


# -- asyncio ---------------------------------------------------------------------------------------


@on_a_loop
async def test_async_client_uploads_lists_downloads_and_removes_files(
    running: NodeCluster, tmp_path: Path
) -> None:
    (tmp_path / "large").write_bytes(LARGE)
    (tmp_path / "small").write_bytes(b"small")
    async with connect(running, max_stale_s=WITHIN_S) as client:
        assert (await client.upload(tmp_path, "/tree")).bytes == len(LARGE) + 5
        names = [record.name async for record in client.list("/tree/")]
        assert await client.get_many(names) == {"/tree/large": LARGE, "/tree/small": b"small"}
        await client.download("/tree/large", tmp_path / "copy")
        assert (tmp_path / "copy").read_bytes() == LARGE
        assert (await client.remove(names)).removed == 2
        with pytest.raises(dws.NotFound):
            await client.get("/tree/small")


@on_a_loop
async def test_concurrent_tasks_share_requests_but_fail_independently(running: NodeCluster) -> None:
    pages, observer = {f"/tasks/{number}": b"%d" % number for number in range(40)}, Mock()
    async with connect(running, observer=observer) as client:
        ends = await asyncio.gather(
            client.put({"/small": b"other"}, conditions={"/small": ABSENT}),
            client.put({"/unwanted": b""}, is_wanted=lambda: 1 / 0 > 0),
            client.put({"/odd": b""}, modified={"/odd": object()}),
            *(client.put({name: body}) for name, body in pages.items()),
            return_exceptions=True,
        )
        assert [type(end) for end in ends[:3]] == [dws.Conflict, ZeroDivisionError, dws.BadArgument]
        assert max(len(fields[2]) for fields in sent(observer, "reserve")) > 1

        reads = [asyncio.create_task(client.get(name)) for name in ["/small", "/unwanted", *pages]]
        while not sent(observer, "locate"):
            await asyncio.sleep(0)
        reads[0].cancel()
        left, missing, *got = await asyncio.gather(*reads, return_exceptions=True)
        assert (type(left), type(missing), got) == (asyncio.CancelledError, dws.NotFound, [*pages.values()])
        assert len(sent(observer, "locate")[0][0]) == len(reads)


@pytest.mark.parametrize("copies", [[2], 2.5])
@on_a_loop
async def test_non_integer_copies_argument_fails_only_its_own_put(running: NodeCluster, copies: Any) -> None:
    async with connect(running) as client:
        puts = [client.put({f"/copies/{n}": b""}, copies=each) for n, each in enumerate([copies, 2])]
        wrong, right = await asyncio.gather(*puts, return_exceptions=True)
        assert isinstance(wrong, TypeError) and str(wrong).startswith("copies:")
        assert right.copies == 2


@pytest.mark.parametrize("size", [-1, len(LARGE)])
@on_a_loop
async def test_a_page_is_put_from_the_chunks_of_another(running: NodeCluster, size: int) -> None:
    async with connect(running) as client, await client.open("/large") as page:
        assert (await client.put({f"/copy/{size}": SizedStream(page, size)})).bytes == page.page.size
        assert await client.get(f"/copy/{size}") == LARGE


@pytest.mark.parametrize("end", [asyncio.CancelledError, TimeoutError, ValueError, dws.DwsError])
@on_a_loop
async def test_put_interrupted_while_awaiting_its_source_is_aborted_cleanly(
    running: NodeCluster, end: type[BaseException]
) -> None:
    observer, waits, more = Mock(), asyncio.Event(), asyncio.Future[bytes]()

    async def chunks() -> AsyncIterator[bytes]:
        yield LARGE
        waits.set()
        yield await more

    tasks = asyncio.all_tasks()
    async with connect(running, observer=observer) as client:
        putting = asyncio.create_task(client.put({"/ended": chunks()}))
        await waits.wait()
        assert sum(call.args[4] for call in observer.sent.call_args_list) >= 2 * MIB, "it was read ahead"
        assert await client.get("/small") == b"small"
        if end is asyncio.CancelledError:
            putting.cancel()
        elif end is dws.DwsError:
            await client.close()
        else:
            more.set_exception(end())
        with pytest.raises(dws.DwsError if issubclass(end, OSError) else end):
            await putting
        assert more.done() and asyncio.all_tasks() == tasks
        assert sent(observer, "abort") and sent(observer, "unstage")
    async with connect(running) as client:
        assert await client.stat(["/ended"]) == [None]


@on_a_loop
async def test_a_cancelled_download_leaves_no_file(running: NodeCluster, tmp_path: Path) -> None:
    async with connect(running) as client:
        task = asyncio.create_task(client.download("/large", tmp_path / "copy", lambda _: task.cancel()))
        with pytest.raises(asyncio.CancelledError):
            await task
    assert not list(tmp_path.iterdir())


@on_a_loop
async def test_async_client_skips_an_unreachable_balancer(running: NodeCluster) -> None:
    async with dws.connect_async(f"{unused_endpoint()},{running.endpoint}", timeout_s=WITHIN_S) as client:
        assert await client.get("/small") == b"small"
        assert client.leader == running.endpoint


@on_a_loop
async def test_unclosed_async_client_is_closed_with_a_resource_warning(running: NodeCluster) -> None:
    client = connect(running)
    runner = client._runner
    await client.ping()
    with pytest.warns(ResourceWarning, match="unclosed client"):
        del client
        gc.collect()
    await asyncio.sleep(0)
    assert runner.closed


# -- threads ---------------------------------------------------------------------------------------


def test_short_lived_threads_leak_no_file_descriptors(running: NodeCluster) -> None:
    def visit(number: int) -> None:
        name, told_in = f"/threads/{number}", set()
        client.put({name: name.encode()})
        assert client.get(name) == name.encode()
        client.put({name: io.BytesIO(b"new")}, on_progress=lambda _: told_in.add(threading.get_ident()))
        assert client.get(name) == b"new"
        assert told_in == {threading.get_ident()}

    with running.client(timeout_s=WITHIN_S) as client:
        for server in running.webservers:
            client.node_stats(server)
        descriptors = len(os.listdir("/proc/self/fd"))
        for first in range(0, 32, 8):
            with ThreadPoolExecutor(8) as threads:
                list(threads.map(visit, range(first, first + 8)))
        # Less than one a thread: a look for a refusal, on a slow machine, has a few for a moment.
        assert len(os.listdir("/proc/self/fd")) < descriptors + 16


def test_blocking_source_stream_does_not_block_other_threads(running: NodeCluster) -> None:
    reading, may_end = threading.Event(), threading.Event()

    class Slow:
        def read(self, length: int) -> bytes:
            reading.set()
            assert may_end.wait(WITHIN_S)
            return b""

    with running.client(timeout_s=WITHIN_S) as client, ThreadPoolExecutor() as threads:
        putting = threads.submit(client.put, {"/slow": Slow()})
        assert reading.wait(WITHIN_S)
        assert client.get("/large") == LARGE
        may_end.set()
        assert putting.result().pages == 1


def test_after_ctrl_c_the_client_serves_all_threads(running: NodeCluster) -> None:
    observer = Mock()
    with running.client(timeout_s=WITHIN_S, observer=observer) as client, ThreadPoolExecutor() as threads:
        observer.received.side_effect = KeyboardInterrupt
        with pytest.raises(KeyboardInterrupt):
            client.get("/small")
        observer.received.side_effect = None
        assert threads.submit(client.get, "/small").result(WITHIN_S) == client.get("/small") == b"small"


def test_close_fails_the_pending_calls_of_other_threads() -> None:
    asked = threading.Semaphore(0)
    observer = Mock(sent=lambda *_, **__: asked.release())
    with ThreadPoolExecutor(3) as threads:
        with dws.connect(unused_endpoint(), timeout_s=WITHIN_S, observer=observer) as client:
            calls = [threads.submit(call) for call in (client.ping, client.status, lambda: client.get("/a"))]
            assert all(asked.acquire(timeout=WITHIN_S) for _ in calls)
        assert [str(call.exception(WITHIN_S)) for call in calls] == ["the client is closed"] * 3
