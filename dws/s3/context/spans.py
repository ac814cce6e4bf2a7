"""Reading a byte range of a given object version, which need not be the current one."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dws.client.download import LocatePages, replaced
from dws.errors import NotFound
from dws.gateway.content.bodies import Bodies
from dws.protocol.messages import Span
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.page_fetcher import PageFetcher, RangeReader

_LOOKUP_S: Final = 10.0


class SpanReader:
    def __init__(self, runner: LoopRunner, fetcher: PageFetcher, bodies: Bodies) -> None:
        self._runner = runner
        self._fetcher = fetcher
        self._bodies = bodies

    @asynccontextmanager
    async def open(self, span: Span) -> AsyncIterator[RangeReader]:
        """Provide a reader that counts as one stream. Raises Replaced if the version is gone, or DwsError."""
        runner, deadline = self._runner, time.monotonic() + _LOOKUP_S
        try:
            [page] = await runner.result(LocatePages(runner.directory, deadline, [span.name], [span.version]))
            with self._bodies.streaming():
                yield self._fetcher.open(page, span.start, span.end)
        except NotFound:
            raise replaced(span.name) from None
