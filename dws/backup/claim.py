"""A backup's claim, which keeps removed versions on the web servers until the backup has read them."""

import logging
import os
import threading
import time
from typing import Final

from msgspec.structs import replace

from dws.client.operation import SimpleRequest
from dws.errors import DwsError
from dws.protocol.messages import ClaimVersions
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client

_log = logging.getLogger("dws.backup")

_RENEW_S: Final = 1.0
#: The end of a backup waits for the last renewal and the release, also if the cluster is down.
_TIMEOUT_S: Final = 5.0


class Claim:
    """Takes a claim on all versions, and renews it in a thread until `close`, however slow the target is.

    Attributes:
        request: The next renewal. Narrow it as soon as it is known which versions are not needed.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        first = ClaimVersions(os.urandom(16))
        client.internal.run(_send, first, client.timeout_s)
        self.request = replace(first, is_renewal=True)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dws-claim", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(_RENEW_S):
            self._try_to_send(self.request)
        self._try_to_send(replace(self.request, newest_version=0))

    def _try_to_send(self, request: ClaimVersions) -> None:
        try:
            self._client.internal.run(_send, request, _TIMEOUT_S)
        except DwsError as error:
            # The backup reports any version that it loses, and a claim that is not released expires.
            _log.info("cannot update the backup's claim: %s", error)


async def _send(client: ClientCalls, request: ClaimVersions, timeout_s: float) -> None:
    await client.internal.runner.result(
        SimpleRequest(client.internal.runner.directory, time.monotonic() + timeout_s, request)
    )
