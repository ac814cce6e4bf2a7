"""Reading a byte range of a given object version, which need not be the current one."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dws.client.download import LocatePages, replaced
from dws.errors import NotFound
from dws.protocol.messages import Span
from dws.web.base.link import ClusterLink
from dws.web.base.transfers.download import Download

_LOOKUP_S: Final = 10.0


@asynccontextmanager
async def open_span(link: ClusterLink, span: Span) -> AsyncIterator[Download]:
    """Provide a download of the span. Raises Replaced if the version is gone, or DwsError."""
    runner, deadline = link.runner, time.monotonic() + _LOOKUP_S
    try:
        [page] = await runner.result(LocatePages(runner.directory, deadline, [span.name], [span.version]))
        with link.bodies.download(page, span.start, span.end) as download:
            yield download
    except NotFound:
        raise replaced(span.name) from None
