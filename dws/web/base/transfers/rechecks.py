"""Ends open requests, such as WebSockets and long downloads, once their permission has ended.

A handler adds a request for as long as it may have to wait for an application or a client. A timer repeats
the checks of all such requests, so a short request pays only for an entry in a dictionary.

Only a refusal ends a request. While the balancer is unreachable nothing can change, and requests continue.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from dws.errors import DwsError
from dws.sdk.transport.config_watch import ConfigWatch
from dws.web.server.eager import run_eagerly
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError

_log = logging.getLogger("dws.http.rechecks")

_EVERY_S: Final = 2.0
#: Other requests get a turn after this many checks.
_CHECKS_AT_ONCE: Final = 32

#: Raises HttpError if the request would be refused now, and DwsError if that is unknown. It has no task.
Check = Callable[[], Awaitable[object]]


class Rechecks:
    """The open requests of one process, with their checks. Use it only on the event loop's thread."""

    def __init__(self, watch: ConfigWatch) -> None:
        self._watch = watch
        self._open: dict[Exchange, Check] = {}
        self._running: set[Exchange] = set()
        self._task: asyncio.Task[None] | None = None

    def add(self, request: Exchange, check: Check) -> None:
        """Repeat a check until `discard`, which the caller must call."""
        self._open[request] = check
        if self._task is None:
            self._task = asyncio.create_task(self._repeat())

    def discard(self, request: Exchange) -> None:
        self._open.pop(request, None)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _repeat(self) -> None:
        try:
            while self._open:
                await asyncio.sleep(_EVERY_S)
                await self.check_all()
        finally:
            self._task = None

    async def check_all(self) -> None:
        """Start the check of each open request, with the current configuration."""
        try:
            await self._watch.current(is_periodic=True)
        except DwsError as error:
            _log.debug("cannot check the open requests: %s", error)
            return
        for number, request in enumerate(self._open.keys() - self._running, 1):
            if check := self._open.get(request):
                run_eagerly(self._check(request, check))
            if not number % _CHECKS_AT_ONCE:
                await asyncio.sleep(0)

    async def _check(self, request: Exchange, check: Check) -> None:
        self._running.add(request)
        request.is_rechecked = True
        try:
            await check()
        except HttpError as refusal:
            # After the end of the request, its connection may carry another one.
            if self._open.pop(request, None):
                request.log_failure(refusal.status, f"ended while it was open: {refusal.reason}")
                request.abort()
        except DwsError as error:
            _log.debug("cannot check the open request for %a: %s", request.path[:200], error)
        except Exception:
            _log.exception("internal error in the check of the open request for %a", request.path[:200])
        finally:
            self._running.discard(request)
