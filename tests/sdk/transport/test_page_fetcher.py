"""Chunks that readers share: each is fetched once, and a holder that fails is left for the next one."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dws.client.download import Page
from dws.client.operation import Directory, Send
from dws.errors import DwsError
from dws.primitives.cache import Cache
from dws.protocol.limits import CHUNK_BYTES, MIB
from dws.protocol.messages import Digests, Locate, Read, encode
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.leader_discovery import LeaderDiscovery
from dws.sdk.transport.page_fetcher import PageFetcher, RangeReader
from tests.client.download_by_hand import LARGE, SERVERS, Library, near


@pytest.fixture
def every_answer_comes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """However busy this machine is: the servers are near."""
    for module in ("page_fetcher", "dispatcher", "asyncio_runner"):
        monkeypatch.setattr(f"dws.sdk.transport.{module}.time", Mock(monotonic=lambda: 100.0))


class Frame:
    def __init__(self, data: bytes) -> None:
        self.buffer = memoryview(data)


class Calls:
    """Requests answered by a library, a turn of the loop later; silence is told at once."""

    def __init__(self, library: Library) -> None:
        self.library = library
        self.asked: list[Any] = []
        self.loop = asyncio.get_running_loop()
        self.directory = near(Directory())
        self.balancers = LeaderDiscovery("tcp://127.0.0.1:1", self.directory)

    def send_once(self, endpoint: str, message: Any, timeout_s: float, replied: Any, data: None) -> None:
        self.asked.append(message)
        server = next((each.number for each in SERVERS if each.endpoint == endpoint), 0)
        answer = self.library.answer(Send(server, message, None, timeout_s))
        told = (None, None) if answer is None else (memoryview(encode(answer[0])), Frame(answer[1]))
        self.loop.call_soon(replied, *told)

    def reads(self) -> list[int]:
        return [message.offset for message in self.asked if isinstance(message, Read)]


class Runner(LoopRunner):
    def _check_key_rejection(self, look: Any) -> None:
        """There is no balancer to connect to."""


def fetching(library: Library) -> tuple[PageFetcher, Calls, Page]:
    """Of a library with the page /a, which a lookup has found."""
    calls = Calls(library)
    made = PageFetcher(Runner(calls), Cache(256 * MIB))  # type: ignore[arg-type]
    answer = library.answer(Send(0, Locate(["/a"], 0), None, 1.0))
    assert answer is not None
    calls.directory.learn(answer[0])
    return made, calls, Page("/a", *answer[0].pages[0])


async def rest_of(reader: RangeReader, start: int = 0) -> bytes:
    offsets = range(start, reader.end, CHUNK_BYTES)
    return b"".join([await reader.chunk_at(offset, reads_ahead=True) for offset in offsets])


def test_readers_of_one_page_share_its_chunks() -> None:
    async def play() -> None:
        made, calls, page = fetching(Library(a=(LARGE, [1, 2])))
        assert await asyncio.gather(*[made.whole(page) for _ in range(5)]) == [LARGE] * 5
        assert sorted(calls.reads()) == list(range(0, len(LARGE), CHUNK_BYTES))
        assert sum(isinstance(message, Digests) for message in calls.asked) <= 2

    asyncio.run(play())


@pytest.mark.usefixtures("every_answer_comes_at_once")
def test_reader_prefetches_only_one_chunk() -> None:
    async def play() -> None:
        made, calls, page = fetching(Library(a=(LARGE, [1, 2])))
        reader = made.open(page, len(LARGE))
        await reader.chunk_at(0, reads_ahead=True)
        for _ in range(50):
            await asyncio.sleep(0)
        assert calls.reads() == [0, CHUNK_BYTES]

    asyncio.run(play())


@pytest.mark.usefixtures("every_answer_comes_at_once")
@pytest.mark.parametrize("fault", ["silent", "lying", "empty"])
def test_reader_avoids_a_failed_holder_for_later_chunks(fault: str) -> None:
    async def play() -> None:
        library = Library(a=(LARGE, [1, 2]))
        made, calls, page = fetching(library)
        reader = made.open(page, len(LARGE))
        first = bytes(await reader.chunk_at(0, reads_ahead=True))
        getattr(library, fault).add(1)
        assert first + await rest_of(reader, CHUNK_BYTES) == LARGE
        again = {offset // CHUNK_BYTES for offset in calls.reads() if calls.reads().count(offset) > 1}
        assert len(again) <= 2, "later chunks are asked for where they came from"

    asyncio.run(play())


def test_all_readers_get_an_error_if_no_holder_has_the_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.sdk.transport.page_fetcher._TIMEOUT_S", 0.1)

    async def play() -> None:
        library = Library(a=(LARGE, [1]))
        made, _, page = fetching(library)
        library.empty.add(1)
        readers = [made.open(page, len(LARGE)) for _ in range(2)]
        found = await asyncio.gather(*map(rest_of, readers), return_exceptions=True)
        assert [isinstance(each, DwsError) for each in found] == [True, True]

    asyncio.run(play())


@pytest.mark.usefixtures("every_answer_comes_at_once")
def test_chunks_between_two_readers_are_not_fetched() -> None:
    async def play() -> None:
        made, calls, page = fetching(Library(a=(bytes(8 * CHUNK_BYTES), [1, 2])))
        ahead, behind = made.open(page, page.size), made.open(page, page.size)
        await ahead.chunk_at(7 * CHUNK_BYTES, reads_ahead=True)
        await behind.chunk_at(0, reads_ahead=True)
        for _ in range(50):
            await asyncio.sleep(0)
        assert [offset // CHUNK_BYTES for offset in calls.reads()] == [7, 0, 1]

    asyncio.run(play())
