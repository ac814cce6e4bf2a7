"""A gateway's shortcut to large pages: reading their files from a web server of the same host.

A page's files never change, and their paths follow from its name and version, so this needs no index and no
lock. After any problem the caller asks the web server instead, which also gets a corrupt page repaired.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from blake3 import blake3

from dws.client.download import Page
from dws.protocol.limits import CHUNK_BYTES
from dws.stores.pages.page_files import page_path
from dws.stores.pages.page_layout import read_range
from dws.stores.pages.page_tables import record_key

_THREADS: Final = 4
_TIMEOUT_S: Final = 1.0
#: After a timeout, reads go through the web servers for this long, because those can fail over.
_PAUSE_S: Final = 30.0


class LocalFiles:
    """A reader of verified chunks. It reads in threads, so that a stalled disk cannot stall the gateway.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, data_directory: Callable[[int], Path | None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._data_directory = data_directory
        self._threads = ThreadPoolExecutor(_THREADS, "dws-read")
        self._paused_until = 0.0

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def read(self, page: Page, offset: int, digest: bytes) -> bytes | None:
        """Return the chunk at `offset`, or None unless this host has it and it matches `digest`."""
        data = next(filter(None, map(self._data_directory, page.holders)), None)
        if data is None or time.monotonic() < self._paused_until:
            return None
        path = page_path(data, record_key(page.name, page.version))
        end = min(page.size, offset + CHUNK_BYTES)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                return await self._loop.run_in_executor(self._threads, _read, path, offset, end, digest)
        except TimeoutError:
            self._paused_until = time.monotonic() + _PAUSE_S
            return None


def _read(path: Path, start: int, end: int, digest: bytes) -> bytes | None:
    try:
        chunk = read_range(path, start, end)
    except OSError:
        return None
    return chunk if blake3(chunk).digest() == digest else None
