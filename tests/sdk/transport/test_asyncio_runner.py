"""Coalesced calls on an event loop, driven without a task as the gateways do."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from dws.client.download import Page
from dws.client.operation import Send
from dws.protocol.messages import Locate
from tests.client.download_by_hand import Library
from tests.sdk.transport.test_page_fetcher import Calls, Runner


def located_read() -> tuple[Runner, Coroutine[Any, Any, Any]]:
    library = Library(a=(b"A", [1]))
    calls = Calls(library)
    runner = Runner(calls)
    located, _ = library.answer(Send(0, Locate(["/a"], 0), None, 1.0))
    calls.directory.learn(located)
    page = Page("/a", *located.pages[0])
    return runner, runner.run_coalesced(runner.coalescer.get_located, page, 10.0)


def test_a_coalesced_call_waits_for_one_plain_future_and_needs_no_task() -> None:
    async def main() -> None:
        _, read = located_read()
        loop = asyncio.get_running_loop()
        started = loop.create_future()
        loop.call_soon(lambda: started.set_result(read.send(None)))
        await asyncio.wait([await started], timeout=60.0)
        with pytest.raises(StopIteration) as end:
            read.send(None)
        assert end.value.value == ({"/a": b"A"}, [])

    asyncio.run(main())


def test_closing_a_coalesced_call_withdraws_it() -> None:
    async def main() -> None:
        runner, read = located_read()
        read.send(None)
        read.close()
        assert runner.coalescer.due(0.0) == []

    asyncio.run(main())
