"""`_headers` changes while a page is on its way: later visitors get the new headers."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dws.client.download import Page
from dws.http.static.handler import SiteHandler
from dws.messages import Record
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.page_fetcher import PageFetcher


def test_an_answer_by_old_rules_is_not_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {"/a": 1, "/_headers": 1}
    is_asked, may_come = asyncio.Event(), asyncio.Event()

    def find(_: LeaseKeeper, names: list[str]) -> list[Any]:
        return [(versions[name], 1, bytes(32), b"", [1]) if name in versions else None for name in names]

    async def headers_file(_: PageFetcher, page: Page) -> bytes:
        return b"/*\n  X-Rules: v%d\n" % page.version

    async def body(_: Record) -> bytes:
        is_asked.set()
        await may_come.wait()
        return b"a"

    def get(path: str) -> Mock:
        return Mock(method="GET", path=path, query_string="", headers={})

    async def play() -> None:
        record = Record("/a", 1, bytes(16), 1, bytes(32), b"", "image/png", 0, 1)
        local = Mock(record=lambda *_: record, read=lambda _: None, body=body)
        loop = asyncio.get_running_loop()
        site = SiteHandler(
            loop, Mock(), "tcp://b:1", runner=Mock(), books=Mock(), replays=Mock(), local=local
        )
        slow = asyncio.create_task(site.answer(get("/a"), Mock()))
        await asyncio.wait_for(is_asked.wait(), 30)
        versions["/_headers"] = 2
        await site.answer(get("/other"), Mock())
        may_come.set()
        await slow
        assert site.begin(get("/a"), later := Mock())
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert "v2" in str(later.mock_calls)

    monkeypatch.setattr(LeaseKeeper, "find", find)
    monkeypatch.setattr(PageFetcher, "whole", headers_file)
    asyncio.run(play())
