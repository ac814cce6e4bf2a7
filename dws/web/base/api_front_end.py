"""What the front ends of S3 and the console share: health checks, metrics, and loading on first use.

Health checks and metrics never load an API, so a monitored gateway that serves only sites stays small.
"""

import asyncio
from abc import abstractmethod
from importlib import import_module
from time import monotonic
from typing import ClassVar, Final, Protocol

from dws.errors import DwsError
from dws.protocol.urls import HEALTH_PATHS, METRICS
from dws.web.base.auth.permission import has_access_key, send_error
from dws.web.base.content.builtin_pages import RETRY_AFTER
from dws.web.base.health import answer_health_check
from dws.web.base.link import ClusterLink
from dws.web.base.metrics.request_counts import Labels, RequestCounts
from dws.web.base.process import FrontEndApp
from dws.web.server.exchange import Exchange
from dws.web.server.headers import NO_STORE, NOSNIFF, READS, HttpError

_METRICS_TYPE: Final = ("content-type", "text/plain; version=0.0.4; charset=utf-8")
#: The status that nginx logs for a client that left before the response.
_CLIENT_LEFT: Final = 499


class Api(Protocol):
    """The request handler of an API. `ending` and `close` are as in FrontEndApp."""

    async def handle(self, request: Exchange, /) -> None: ...
    def ending(self) -> None: ...
    def close(self) -> None: ...


class ApiFrontEnd(FrontEndApp):
    """The base class of the front ends of S3 and the console. `name` is the name of the process."""

    role: ClassVar[str]
    module: ClassVar[str]
    """The module that `build` imports."""
    own_paths: ClassVar[frozenset[str]] = HEALTH_PATHS | {METRICS}
    """The paths that are answered without the API."""

    def __init__(self, link: ClusterLink, name: str, counts: RequestCounts) -> None:
        self.link = link
        self._name = name
        self._counts = counts
        self._permission = link.permission()
        self._api: Api | None = None
        self._is_ending = False

    @abstractmethod
    def build(self) -> Api:
        """Import and create the request handler."""

    def may_be_content(self, request: Exchange) -> bool:
        """Return True if the path of a health check or of the metrics may name a user's data instead."""
        return False

    def load(self) -> Api:
        if self._api is None:
            self._api = self.build()
            if self._is_ending:
                self._api.ending()
        return self._api

    def ending(self) -> None:
        self._is_ending = True
        if self._api is not None:
            self._api.ending()

    def close(self) -> None:
        if self._api is not None:
            self._api.close()

    def metrics(self) -> bytes:
        from dws.web.base.metrics.exposition import render, request_metrics

        return render(request_metrics(self._counts, self.role, self._name))

    async def __rsgi__(self, request: Exchange, _: Exchange) -> None:
        if request.path not in self.own_paths or request.method not in READS or self.may_be_content(request):
            await self._serve(request)
        elif request.path == METRICS:
            await self._send_metrics(request)
        else:
            await answer_health_check(request, request.path, self._name, self.link)

    async def _serve(self, request: Exchange) -> None:
        began = monotonic()
        try:
            if self._api is None:
                # In a thread, so that the requests for sites do not wait for the import.
                await asyncio.to_thread(import_module, self.module)
            await self.load().handle(request)
        finally:
            status = request.status or (500 if request.is_awaited() else _CLIENT_LEFT)
            labels = Labels(self.role, request.operation or "other", status)
            self._counts.add(labels, monotonic() - began, request.received_bytes, request.sent_bytes)

    async def _send_metrics(self, request: Exchange) -> None:
        try:
            if has_access_key(request):
                await self.link.watch.current()
            self._permission.check_granted(request, METRICS)
        except HttpError as error:
            send_error(request, error)
        except DwsError as error:
            send_error(request, HttpError(503, str(error), (RETRY_AFTER,)))
        else:
            request.response_bytes(200, [NO_STORE, NOSNIFF, _METRICS_TYPE], self.metrics())
