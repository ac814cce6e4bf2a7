"""Short reads and short writes between the Python client and a caller's streams, with a real cluster."""

import asyncio
import io
import os
import random
from array import array
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO

import pytest

import dws
from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.inputs.sources import SizedStream
from tests.support.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

LARGE = random.Random(0).randbytes(2 * CHUNK_BYTES + 8)


@pytest.fixture(scope="module")
def client(shared_nodes: NodeCluster) -> dws.Client:
    shared_nodes.admin.put({"/large": LARGE})
    return shared_nodes.admin


@pytest.fixture
def pipe() -> Iterator[tuple[BinaryIO, BinaryIO]]:
    """Return the reading and the writing end of a non-blocking pipe."""
    read_end, write_end = os.pipe2(os.O_NONBLOCK)
    with open(read_end, "rb", buffering=0) as reader, open(write_end, "wb", buffering=0) as writer:
        yield reader, writer


@pytest.mark.parametrize("size", [1000, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_read_is_short_only_at_the_end_of_the_page(client: dws.Client, size: int) -> None:
    with client.open("/large") as page:
        records = list(iter(partial(page.read, size), b""))
    assert records == [LARGE[start : start + size] for start in range(0, len(LARGE), size)]


def test_readinto_fills_a_buffer_of_any_item_size(client: dws.Client) -> None:
    numbers = array("Q", bytes(len(LARGE)))
    with client.open("/large") as page:
        assert page.readinto(numbers) == len(LARGE)
        assert page.readinto(numbers) == 0
    assert numbers.tobytes() == LARGE


def test_lines_and_text_continue_across_chunks(client: dws.Client) -> None:
    with client.open("/large") as page:
        assert [page.read(3), *page] == [LARGE[:3], *io.BytesIO(LARGE[3:])]
    with io.TextIOWrapper(client.open("/large"), "latin-1", newline="") as text:
        assert text.read(CHUNK_BYTES + 1) + text.read() == LARGE.decode("latin-1")


def test_download_continues_after_short_writes(client: dws.Client) -> None:
    written = io.BytesIO()

    def write(data: bytes) -> int:
        return written.write(data[:100_000])

    async def write_async(data: bytes) -> int:
        return write(data)

    async def download_async() -> None:
        async with dws.connect_async(client.balancer) as async_client:
            await async_client.download("/large", SimpleNamespace(write=write))
            await async_client.download("/large", SimpleNamespace(write=write_async))

    client.download("/large", SimpleNamespace(write=write))
    asyncio.run(download_async())
    assert written.getvalue() == 3 * LARGE


def test_a_write_that_returns_no_count_has_written_everything(client: dws.Client) -> None:
    parts: list[bytes] = []
    client.download("/large", SimpleNamespace(write=parts.append))
    assert b"".join(parts) == LARGE


def test_download_fails_if_the_target_accepts_nothing(client: dws.Client, pipe: Any) -> None:
    with pytest.raises(BlockingIOError, match="would block"):
        client.download("/large", pipe[1])
    with pytest.raises(OSError, match="returned 0"):
        client.download("/large", SimpleNamespace(write=lambda data: 0))


def test_a_source_that_would_block_leaves_the_page_unchanged(client: dws.Client, pipe: Any) -> None:
    reader, writer = pipe
    client.put({"/kept": b"good"})
    writer.write(b"the first half")
    with pytest.raises(dws.DwsError, match="would block"):
        client.put({"/kept": reader})
    assert client.get("/kept") == b"good"


@pytest.mark.parametrize("size", [0, 5, 100, 2 * CHUNK_BYTES])
def test_a_sized_stream_of_another_length_leaves_the_page_unchanged(client: dws.Client, size: int) -> None:
    client.put({"/kept": b"good"})
    with pytest.raises(dws.DwsError, match="changed size"):
        client.put({"/kept": SizedStream(io.BytesIO(bytes(10)), size)})
    assert client.get("/kept") == b"good"


def test_a_source_may_return_short_reads_in_a_reused_buffer(client: dws.Client) -> None:
    source, buffer = io.BytesIO(LARGE), memoryview(bytearray(5000))
    client.put({"/copy": SimpleNamespace(read=lambda size: buffer[: source.readinto(buffer[:size])])})
    assert client.get("/copy") == LARGE


def test_a_file_that_reports_no_size_is_read_to_its_end(client: dws.Client) -> None:
    path = Path("/proc/self/cmdline")
    client.put({"/command": path})
    assert client.get("/command") == path.read_bytes()
