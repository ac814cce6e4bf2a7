"""Reading a byte range of a given object version, which need not be the current one."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dws.client.download import LocatePages, replaced
from dws.errors import NotFound
from dws.gateway.link import ClusterLink
from dws.protocol.messages import Span
from dws.sdk.transport.page_fetcher import RangeReader

_LOOKUP_S: Final = 10.0


@asynccontextmanager
async def open_span(link: ClusterLink, span: Span) -> AsyncIterator[RangeReader]:
    """Provide a reader that counts as one stream. Raises Replaced if the version is gone, or DwsError."""
    runner, deadline = link.runner, time.monotonic() + _LOOKUP_S
    try:
        [page] = await runner.result(LocatePages(runner.directory, deadline, [span.name], [span.version]))
        with link.bodies.streaming(span.name):
            yield link.fetcher.open(page, span.start, span.end)
    except NotFound:
        raise replaced(span.name) from None
