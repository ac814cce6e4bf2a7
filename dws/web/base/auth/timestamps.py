"""Records when something last happened, as the modification time of an internal page."""

import asyncio
import logging
import time
from collections.abc import Mapping
from typing import Final

from dws.errors import DwsError
from dws.protocol.limits import CONFIG_MAX_PAGES
from dws.protocol.names import KEY_USE_PREFIX
from dws.sdk.async_client import AsyncClient
from dws.tenancy.records import AccessKey

_log = logging.getLogger("dws.keys")

#: Each process writes one page at most this often.
_INTERVAL_S: Final = 600.0


class Timestamps:
    """A background writer of the pages that record event times. Use it only on the event loop's thread.

    Args:
        keep_s: The time after which a page expires, if it does.
    """

    def __init__(self, client: AsyncClient, keep_s: float | None = None) -> None:
        self._client = client
        self._keep_s = keep_s
        self._due_at: dict[str, float] = {}
        self._writes: set[asyncio.Task[None]] = set()

    def touch(self, name: str, event: str, extra: Mapping[str, str] | None = None) -> None:
        """Write the page `name`, unless that was done recently. A failure is logged with `event`."""
        now = time.monotonic()
        if now >= self._due_at.get(name, 0.0):
            if len(self._due_at) >= CONFIG_MAX_PAGES:
                self._due_at.clear()
            self._due_at[name] = now + _INTERVAL_S
            self._writes.add(write := asyncio.create_task(self._write(name, event, extra or {})))
            write.add_done_callback(self._writes.discard)

    def note_key_use(self, key: AccessKey) -> None:
        """Record the last use of an access key, so that operators can find the keys that nobody needs."""
        self.touch(KEY_USE_PREFIX + key.id, f"the use of the access key {key.name}")

    async def _write(self, name: str, event: str, extra: Mapping[str, str]) -> None:
        now = time.time()
        try:
            # The content is the time too, because a put of an unchanged page would be skipped.
            await self._client.put(
                {name: repr(now).encode()}, modified={name: now}, extras={name: extra}, keep_s=self._keep_s
            )
        except DwsError as error:
            _log.warning("cannot record %s: %s", event, error)
