"""The health check of a proxy in a group, whose requests go to the other proxies while its upstream is down.

A failed connection marks the upstream as down. It is then probed until it accepts a connection again.
"""

import asyncio
from typing import Final

from yarl import URL

from dws.compatibility.asgi_proxy.client import CONNECT_TIMEOUT_S
from dws.tenancy.upstreams import Upstream

_PROBE_S: Final = 0.5


class UpstreamHealth:
    def __init__(self, upstream: Upstream) -> None:
        self._url = URL(upstream.url)
        self._trouble = ""
        self._probing: asyncio.Task[None] | None = None

    def trouble(self) -> str:
        """Return why the upstream counts as down, or "". Any thread may call this."""
        return self._trouble

    async def start(self) -> None:
        if not await self._accepts_connections():
            self.mark_down(f"cannot connect to the upstream {self._url}; check that it runs at this address")

    def mark_down(self, trouble: str) -> None:
        if not self._trouble:
            self._trouble = trouble
            self._probing = asyncio.create_task(self._probe())

    def close(self) -> None:
        if self._probing is not None:
            self._probing.cancel()

    async def _probe(self) -> None:
        while self._trouble:
            await asyncio.sleep(_PROBE_S)
            if await self._accepts_connections():
                self._trouble = ""

    async def _accepts_connections(self) -> bool:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(self._url.host, self._url.port)
        except OSError:
            return False
        writer.close()
        return True
