"""Records when each access key was last used, so that operators can find the keys that nobody needs."""

import asyncio
import logging
import time
from typing import Final

from dws.errors import DwsError
from dws.protocol.limits import CONFIG_MAX_PAGES
from dws.protocol.names import KEY_USE_PREFIX
from dws.sdk.async_client import AsyncClient
from dws.tenancy.records import AccessKey

_log = logging.getLogger("dws.keys")

#: Each process records the use of one key at most this often.
_INTERVAL_S: Final = 600.0


class KeyUseLog:
    """A writer of last-use times in the background. Use it only on the event loop's thread."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._due_at: dict[str, float] = {}
        self._writes: set[asyncio.Task[None]] = set()

    def note(self, key: AccessKey) -> None:
        now = time.time()
        if now >= self._due_at.get(key.id, 0.0):
            if len(self._due_at) >= CONFIG_MAX_PAGES:
                self._due_at.clear()
            self._due_at[key.id] = now + _INTERVAL_S
            self._writes.add(write := asyncio.get_running_loop().create_task(self._write(key, now)))
            write.add_done_callback(self._writes.discard)

    async def _write(self, key: AccessKey, now: float) -> None:
        name = KEY_USE_PREFIX + key.id
        try:
            # The content is the time too, because a put of an unchanged page would be skipped.
            await self._client.put({name: repr(now).encode()}, modified={name: now})
        except DwsError as error:
            _log.warning("cannot record the use of the access key %s: %s", key.name, error)
