"""A gateway reads large pages from a local web server's files, and asks the server if that fails."""

import asyncio
import os
from contextlib import closing, contextmanager

import pytest

from dws.gateway.content import local_files
from dws.protocol.limits import CHUNK_BYTES
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_tables import record_key
from tests.client.download_by_hand import LARGE, Library
from tests.sdk.transport.test_page_fetcher import fetching, rest_of

THIRD = 2 * CHUNK_BYTES
FROM_THIRD = list(range(THIRD, len(LARGE), CHUNK_BYTES))


@pytest.fixture(autouse=True)
def slow_hosts_do_not_time_out(monkeypatch):
    monkeypatch.setattr(local_files, "_TIMEOUT_S", 120.0)


@contextmanager
def local_page(data):
    """Yield a page's path, and a function that checks a download from the third chunk on. The function
    returns the offsets that it requested from the web servers."""
    with closing(local_files.LocalFiles({2: data}.get)) as files:
        fetcher, calls, page = fetching(Library(a=(LARGE, [1, 2])), files.read)

        async def download():
            await rest_of(fetcher.open(page, 0, 1))  # this fetches the digests
            calls.asked.clear()
            assert await rest_of(fetcher.open(page, THIRD, page.size)) == LARGE[THIRD:]
            return sorted(calls.reads())

        yield PageFiles(data / "pages").path(record_key(page.name, page.version)), download


@pytest.mark.parametrize(
    ("content", "requested"),
    [
        pytest.param(LARGE, [], id="intact"),
        pytest.param(LARGE[:THIRD] + b"rot" + LARGE[THIRD + 3 :], [THIRD], id="corrupt"),
        pytest.param(LARGE[:-1], FROM_THIRD[-1:], id="truncated"),
    ],
)
def test_only_damaged_chunks_are_requested_from_a_web_server(tmp_path, content, requested):
    async def check():
        with local_page(tmp_path) as (path, download):
            path.write_bytes(content)
            assert await download() == requested

    asyncio.run(check())


@pytest.mark.parametrize(("reads", "requested"), [(1, FROM_THIRD), (2, [])])
def test_local_chunks_are_cached_on_their_second_read(tmp_path, reads, requested):
    async def check():
        with local_page(tmp_path) as (path, download):
            path.write_bytes(LARGE)
            for _ in range(reads):
                await download()
            path.unlink()
            assert await download() == requested

    asyncio.run(check())


def test_stalled_disk_does_not_stall_the_download(tmp_path, monkeypatch):
    async def check():
        with local_page(tmp_path) as (path, download):
            os.mkfifo(path)  # opening it blocks until it has a writer
            try:
                assert await download() == FROM_THIRD
            finally:
                with path.open("r+b", buffering=0):
                    path.unlink()

    monkeypatch.setattr(local_files, "_TIMEOUT_S", 0.05)
    asyncio.run(check())
