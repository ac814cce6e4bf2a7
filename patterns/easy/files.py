"""Send a large file: a directory that others may fetch files from, in parts, from one server or several.

    FileServer("tcp://*:5560", "videos").run()

    fetch("tcp://files:5560", "holiday.mp4", "here.mp4")

Guarantees
  - The file is there as a whole, or not at all. It has its name only once it is complete, and on the disk.
  - What was interrupted goes on where it was, when the server is started again, or `fetch` is called again.
  - Several servers that have the same file, with the same time of change, share the work, and the others go
    on when one dies.
  - It goes over slow lines, too. Neither end has more than CREDIT_BYTES of a file in memory. Nothing outside
    the directory is sent.
What it cannot promise: a file that is changed meanwhile. Then `fetch` raises HandlerError, and begins anew
when it is called again. Nor other checks of the bytes than those of TCP.

Underneath: `patterns/transfer.py` and `patterns/pieces.py`, which say what to ask for next,
`patterns/line.py`, which says how much, and `patterns/easy/service.py`.
"""

import asyncio
import fcntl
import os
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

from patterns.easy.keys import Key
from patterns.easy.kinds import Kind
from patterns.easy.service import AsyncClient, Service
from patterns.line import Line, Share
from patterns.pieces import Chunk, Pieces
from patterns.transfer import Transfer

CHUNK_BYTES: Final = 1 << 20
CREDIT_BYTES: Final = 8 << 20
#: How often a part is asked for where a server died or refused it.
_RETRIES: Final = 10


class FileServer(Service):
    """endpoint: where it listens; with port * at any free one, which `endpoint` tells once it runs.

    directory: whoever can connect may read all that is in it. threads: parts that are read at once.
    """

    _KIND = Kind.FILES
    _METHOD = "FileServer method"

    def __init__(self, endpoint: str, directory: str | Path, *, threads: int = 4, key: Key = None) -> None:
        super().__init__(endpoint, threads=threads, key=key)
        self._directory = Path(directory).resolve()
        if not self._directory.is_dir():
            raise NotADirectoryError(f"wanted a directory, not {str(directory)!r}")
        self.method(self.look)
        self.method(self.read)

    def look(self, name: str) -> list[int]:
        """Size and time of change of a file; FileNotFoundError if there is none."""
        found = self._path(name).stat()
        return [found.st_size, found.st_mtime_ns]

    def read(self, name: str, changed_ns: int, offset: int, length: int) -> bytes:
        """A part of it, unless it was changed meanwhile."""
        with self._path(name).open("rb") as file:
            if os.fstat(file.fileno()).st_mtime_ns != changed_ns:
                raise ValueError(f"{name!r} was changed meanwhile")
            part = os.pread(file.fileno(), min(length, CHUNK_BYTES), offset)
            if len(part) < length:
                raise ValueError(f"{name!r} has no {length} bytes at {offset}")
            return part

    def _path(self, name: str) -> Path:
        path = (self._directory / name).resolve()
        if not path.is_relative_to(self._directory) or not path.is_file():
            raise FileNotFoundError(f"no file {name!r}")
        return path


class _FileClient(AsyncClient):
    _WANTED = Kind.FILES


def fetch(
    servers: str | Sequence[str], name: str, to: str | Path, *, timeout_s: float = 60.0, key: Key = None
) -> Path:
    """Have this file of the server, or of any of several, at this path.

    timeout_s: for each part; for a server that is started again, too. Raises HandlerError if there is no such
        file, and TimeoutError or ConnectionError if the servers are gone.
    """
    return asyncio.run(fetch_async(servers, name, to, timeout_s=timeout_s, key=key))


async def fetch_async(
    servers: str | Sequence[str], name: str, to: str | Path, *, timeout_s: float = 60.0, key: Key = None
) -> Path:
    """The same in an asyncio loop."""
    endpoints = [servers] if isinstance(servers, str) else servers
    to = Path(to)
    async with _FileClient(*endpoints, timeout_s=timeout_s, retries=_RETRIES, key=key) as client:
        size, changed_ns = await client.call("look", name)
        # Parts of another version have another name.
        part = to.with_name(f"{to.name}.{changed_ns:x}-{size:x}.part")
        with part.open("ab") as file:
            if not _is_ours(file, part):
                raise BlockingIOError(f"somebody else fetches {name!r} to {to}")
            start = file.tell() // CHUNK_BYTES * CHUNK_BYTES if file.tell() < size else size
            file.truncate(start)
            await _receive(client, name, changed_ns, Transfer(size, CHUNK_BYTES, CREDIT_BYTES, start), file)
            file.flush()
            os.fsync(file.fileno())
    os.replace(part, to)
    return to


def _is_ours(file: BinaryIO, path: Path) -> bool:
    """Lock the file, unless another fetch writes it, or has just given it its name."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return os.path.samestat(path.stat(), os.fstat(file.fileno()))
    except (BlockingIOError, FileNotFoundError):
        return False


async def _receive(
    client: AsyncClient, name: str, changed_ns: int, transfer: Transfer, file: BinaryIO
) -> None:
    pieces, share = Pieces(transfer), Share(Line())
    now = asyncio.get_running_loop().time
    asked: dict[asyncio.Task[bytes], tuple[int, int, float]] = {}
    arrived: dict[int, Chunk] = {}
    try:
        while not transfer.done:
            for offset, length in pieces.ask(share):
                call = client.call("read", name, changed_ns, offset, length)
                asked[asyncio.create_task(call)] = offset, length, now()
            done, _ = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                offset, length, asked_at = asked.pop(task)
                share.came(length, asked_at, now())
                whole = pieces.came(offset, task.result())
                if whole is not None:
                    arrived[whole[0]] = whole[1]
                    for ready in transfer.arrive(whole[0]):
                        file.write(arrived.pop(ready))
    finally:
        for task in asked:
            task.cancel()
