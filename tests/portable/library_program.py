"""Uses the client library with a balancer or a gateway. `test_other_systems.py` runs this program."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dws
from dws.filesystem import DwsFileSystem

ADDRESS, SECRET = sys.argv[1:]
CREDENTIAL = {"token" if ADDRESS.startswith("http") else "key": SECRET}
LARGE = b"line\r\nline\n\x1a" * 200_000


def check_blocking_client():
    with dws.connect(ADDRESS, **CREDENTIAL, timeout_s=60) as client:

        def round_trip(content):
            with client.open(f"/library/{len(content)}", "wb") as file:
                file.write(content)
                file.seek(0)
            return client.get(f"/library/{len(content)}")

        contents = [LARGE, *(LARGE[:size] for size in range(20))]
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(round_trip, contents)) == contents
        client.download(f"/library/{len(LARGE)}", "large")


async def check_asyncio_client():
    async with dws.connect_async(ADDRESS, **CREDENTIAL, timeout_s=60) as client:
        await client.put({"/library/async": Path("large")})
        assert await asyncio.gather(client.get("/library/async"), client.get("/library/1")) == [LARGE, b"l"]


def check_fsspec():
    fs = DwsFileSystem(balancer=ADDRESS, **CREDENTIAL)
    fs.pipe({"/fs/good/a/b": b"b", "/fs/case/a": b"1", "/fs/case/A": b"2", "/fs/stream/a:b": b"3"})
    fs.get("/fs/good", "good", recursive=True)
    assert Path("good/a/b").read_bytes() == b"b"
    with pytest.raises(FileExistsError, match="the same file"):
        fs.get("/fs/case", "refused", recursive=True)
    if sys.platform == "win32":
        with pytest.raises(OSError, match="Windows does not allow :"):
            fs.get("/fs/stream", "refused", recursive=True)
    assert not Path("refused").exists()


check_blocking_client()
asyncio.run(check_asyncio_client())
assert "loop-readers" not in [thread.name for thread in threading.enumerate()]
check_fsspec()
