"""Reports visitors of host names that lack a certificate, so that a failed order is repeated early."""

import logging
import time
from collections.abc import Collection

from dws.errors import Conflict
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import read_orders, save_order
from dws.sdk.transport.config_watch import ConfigWatch
from dws.web.certificates.issuance import after_visit
from dws.web.certificates.previews import PreviewCertificates

_log = logging.getLogger("dws.https")


class RetryTrigger:
    """Collects the visits in one process, which need not be the one that orders certificates.

    `previews` is None unless the gateway orders certificates. Use it only on the event loop's thread.
    """

    def __init__(
        self, own_hosts: Collection[str], client: AsyncClient, watch: ConfigWatch,
        previews: PreviewCertificates | None,
    ) -> None:  # fmt: skip
        self._previews = previews
        self._own_hosts = own_hosts
        self._client = client
        self._watch = watch
        self._visited: set[str] = set()

    def note(self, host: str) -> None:
        """Remember a visit. Made-up names cannot fill the memory."""
        if host in self._watch.config.domains or host in self._own_hosts:
            self._visited.add(host)
        elif self._previews is not None:
            self._previews.note_visit(host)

    async def report(self) -> None:
        """Shorten the backoff of the names that were visited since the last call. Raises DwsError."""
        hosts, self._visited = list(self._visited), set()
        if self._previews is not None:
            hosts += await self._previews.admit_visited()
        if not hosts:
            return
        for order, version in await read_orders(self._client, hosts):
            if (earlier := after_visit(order, time.time())) != order:
                try:
                    await save_order(self._client, earlier, version)
                    _log.info("a visitor has asked for %s, so its order is repeated early", order.host)
                except Conflict:
                    _log.debug("another process has changed the certificate order for %s", order.host)
