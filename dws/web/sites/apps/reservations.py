"""Durable reservations of app prefixes.

The balancer knows only the apps that are running, but an app's pages must also stay hidden while it is down.
So the first HTTP process that sees an app stores a page such as `/_dws/apps/shop`. That page is replicated,
backed up and restored like any other, and the balancer reports it with the running apps. Removing the page
releases the prefix.
"""

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from dws.errors import DwsError
from dws.protocol.names import reservation_name
from dws.sdk.async_client import AsyncClient

_log = logging.getLogger("dws.http.apps")

_RETRY_S: Final = 15.0
_TEXT: Final = b"This file reserves a prefix for an app. Remove it to serve the files below that prefix.\n"


class AppReservations:
    """A background writer of the marker pages that reserve app URL prefixes. Event loop thread only."""

    def __init__(self, loop: asyncio.AbstractEventLoop, client: AsyncClient) -> None:
        self._loop = loop
        self._client = client
        self._task: asyncio.Task[None] | None = None

    def reserve(self, prefixes: Collection[str]) -> None:
        """Reserve app URL prefixes by storing a marker page for each, in a background task.

        Does nothing if the previous task is still running, so the caller must call again later.
        """
        if prefixes and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._store(prefixes))

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _store(self, prefixes: Collection[str]) -> None:
        has_failed = False
        for prefix in prefixes:
            try:
                await self._client.put({reservation_name(prefix): _TEXT})
            except DwsError as error:
                has_failed = True
                text = "cannot reserve %s for its app, so its files may be served while the app is down: %s"
                _log.warning(text, prefix, error)
        if has_failed:
            await asyncio.sleep(_RETRY_S)
