"""Records the responses of one process, and publishes them to its collector (dws/host/logs/collector.py).

Beyond a limit for each group of entries, responses are only counted. So the cost of the log does not grow
with the request rate, and a flood leaves room for other errors. Nothing here waits.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from time import monotonic, time
from typing import Final

import msgspec
import zmq

from dws.host.logs.collector import local_socket, publishing_endpoint
from dws.logs.entries import FIRST_ERROR_STATUS, Batch, Counts, Entry, Group, request_group
from dws.logs.redaction import request_entry
from dws.protocol.urls import LOGS
from dws.web.base.link import ClusterLink
from dws.web.base.results import Results
from dws.web.base.settings import ProcessSettings
from dws.web.server.exchange import Exchange
from dws.web.server.trusted_proxies import TrustedProxies
from patterns.zeromq.sockets import is_readable

BATCH_S: Final = 0.25
#: The limits on the entries of one batch: for each group, and in all. Successes and noise may fill half.
GROUP_MAX: Final = 40
BATCH_MAX: Final = 600
_LAST_BATCH_WITHIN_MS: Final = 100
_SUBSCRIBE: Final = b"\x01"


class RequestRecorder:
    """Use it only on the event loop's thread. `publish` returns False if it cannot take a batch yet."""

    def __init__(
        self, name: str, proxies: TrustedProxies, publish: Callable[[Batch], bool], results: Results
    ) -> None:
        self._results = results
        self._name = name
        self._proxies = proxies
        self._publish = publish
        self._failures: dict[Group, int] = {}
        self._successes: dict[str, int] = {}
        self._entries: list[Entry] = []
        self._unpublished = Counts()
        self._timer: asyncio.TimerHandle | None = None

    def record(self, request: Exchange, status: int, reason: str) -> None:
        if self._results.streaks or status >= 500 or request.app_prefix:
            self._results.record(request, status, monotonic())
        if status < FIRST_ERROR_STATUS and not reason:
            # Nearly all requests take this path, so it builds no `Group`.
            if request.path != LOGS:  # A reader would follow its own requests.
                count = self._successes[request.key] = self._successes.get(request.key, 0) + 1
                if count <= GROUP_MAX:
                    self._keep(request, status, reason, BATCH_MAX // 2)
        else:
            group = request_group(request.key, request.site, request.bucket, status, reason)
            count = self._failures[group] = self._failures.get(group, 0) + 1
            if count <= GROUP_MAX:
                self._keep(request, status, reason, BATCH_MAX // 2 if group.may_be_noise else BATCH_MAX)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._publish(self._take_batch())

    def _keep(self, request: Exchange, status: int, reason: str, entries_max: int) -> None:
        self._flush_later()
        if len(self._entries) < entries_max:
            headers = request.headers
            address = self._proxies.visitor(request.connection.host, headers)
            entry = request_entry(
                time(), self._name, address, headers.get("host", ""), request.site, request.bucket,
                request.method, request.raw_path, request.query_string, status, request.key, reason,
                request.is_forwarded or request.is_for_app, request.proxy,
            )  # fmt: skip
            self._entries.append(entry)

    def _flush_later(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(BATCH_S, self._flush)

    def _flush(self) -> None:
        self._timer, batch = None, self._take_batch()
        if not self._publish(batch):
            self._entries, self._unpublished = batch.entries, batch.omitted + Counts.of(batch.entries)
            self._flush_later()

    def _take_batch(self) -> Batch:
        recorded = Counts(sum(self._failures.values()), sum(self._successes.values()))
        batch = Batch(self._entries, self._unpublished + recorded - Counts.of(self._entries))
        self._failures, self._successes, self._entries, self._unpublished = {}, {}, [], Counts()
        return batch


@contextmanager
def recorder_of(
    link: ClusterLink, settings: ProcessSettings, owner: str, results: Results
) -> Iterator[RequestRecorder]:
    """Yield a recorder that publishes to the collector of `owner`."""
    socket = local_socket(link.calls.context, zmq.XPUB, link.keyring.secure if link.keyring else None)
    is_subscribed = False

    def publish(batch: Batch) -> bool:
        nonlocal is_subscribed
        # Before the collector's subscription has arrived, the socket would drop the batch silently.
        while is_readable(socket):
            is_subscribed = socket.recv().startswith(_SUBSCRIBE)
        try:
            if is_subscribed:
                socket.send(msgspec.json.encode(batch), zmq.NOBLOCK)
        except zmq.Again:
            return False
        return is_subscribed

    try:
        # With these options, a full queue fails the send, and a lost connection ends the subscription.
        socket.setsockopt(zmq.XPUB_NODROP, 1)
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.connect(publishing_endpoint(owner))
        proxies = TrustedProxies(settings.access_log.proxies)
        with closing(RequestRecorder(settings.name, proxies, publish, results)) as recorder:
            yield recorder
    finally:
        socket.close(_LAST_BATCH_WITHIN_MS)
