"""The requests that a gateway with HTTPS still takes over plain HTTP.

These are ACME challenges, redirects, and the requests for domains that have turned HTTPS off.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from dws.errors import BadName, DwsError
from dws.protocol.addresses import origin_of
from dws.protocol.public_names import is_reserved_host
from dws.protocol.urls import HEALTH_PATHS, is_content, normalize_path
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import read_orders
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.records.domains import OFF
from dws.tenancy.validation import checked_host, is_dns_name
from dws.web.server.access_log import AccessLog
from dws.web.server.exchange import Exchange, RequestLog
from dws.web.server.headers import READS, TEXT_HEADERS, Headers
from dws.web.server.request_fields import host_of
from patterns.address import Address

CHALLENGES: Final = "/.well-known/acme-challenge/"
#: The file of another ACME client's challenge. The pattern admits no path that leads elsewhere.
_OTHER_CHALLENGE: Final = re.compile(rf"{re.escape(CHALLENGES)}[\w-]+", re.ASCII)
_RETRY: Final[Headers] = [*TEXT_HEADERS, ("retry-after", "5")]


async def answer_challenge(request: Exchange, client: AsyncClient) -> bool:
    """Respond if the request is for the HTTP-01 challenge of a current order, whichever gateway placed it.

    Return False for any other request, so that a site can still hold the files of another ACME client.
    Raises DwsError.
    """
    if request.method not in READS or not request.path.startswith(CHALLENGES):
        return False
    try:
        host = checked_host(host_of(request.known))
    except BadName:
        return False
    [(order, _)] = await read_orders(client, [host])
    if not order.challenge or request.path != CHALLENGES + order.challenge.partition(".")[0]:
        return False
    request.response_str(200, TEXT_HEADERS, order.challenge)
    return True


class RedirectApplication:
    """The application (dws/web/server/connection.py) for the port that sends browsers to HTTPS.

    Args:
        has_certificate: Returns True if the gateway can complete a TLS handshake for a host name.
        main: The application of the gateway's HTTPS port, which answers health checks and serves the
            challenge files of other ACME clients.
        watch: The configuration, or None if `main` serves no domains.
        reserved_hosts: The names of S3, the console and deploys, which a wildcard domain must not expose.
    """

    def __init__(
        self, client: AsyncClient, has_certificate: Callable[[str], bool], https_port: int, main: Any,
        access_log: AccessLog | None, watch: ConfigWatch | None, reserved_hosts: Sequence[str],
    ) -> None:  # fmt: skip
        self.access_log = access_log
        self.request_log: RequestLog | None = None
        self._client = client
        self._has_certificate = has_certificate
        self._https_port = https_port
        self._main = main
        self._watch = watch
        self._reserved_hosts = reserved_hosts

    def _is_plain(self, request: Exchange) -> bool:
        """Return True if a request is for a domain that has turned HTTPS off."""
        host = host_of(request.known)
        domain = self._watch.config.domain_of(host) if self._watch else None
        if domain is None or domain.certificate != OFF or is_reserved_host(host, self._reserved_hosts):
            return False
        # At a bare name, these paths are dws's own, and take credentials.
        return is_dns_name(host) or is_content(normalize_path(request.path))

    def begin(self, request: Exchange, _: Exchange) -> bool:
        is_current = self._watch is not None and self._watch.is_current()
        return is_current and self._is_plain(request) and bool(self._main.begin(request, request))

    def begin_other_method(self, request: Exchange, _: Exchange) -> bool:
        return self._is_plain(request) and bool(self._main.begin_other_method(request, request))

    async def __rsgi__(self, request: Exchange, _: Exchange) -> None:
        host = host_of(request.known)
        if self._watch is not None and request.path not in HEALTH_PATHS:
            await self._watch.recent()
        if self._is_plain(request):
            await self._main.__rsgi__(request, request)
            return
        try:
            if await answer_challenge(request, self._client):
                return
        except DwsError:
            _refuse(request, "the cluster's balancer is not responding")
            return
        # A load balancer has no host name for its health checks, so it could not complete a TLS handshake.
        is_health_check = request.path in HEALTH_PATHS and not is_dns_name(host)
        if request.method in READS and (is_health_check or _OTHER_CHALLENGE.fullmatch(request.path)):
            await self._main.__rsgi__(request, request)
        elif not (host and self._has_certificate(host)):
            # A redirect would end in a TLS error, which explains nothing.
            _refuse(request, "this host name has no certificate; see `dws cert ls`")
        else:
            origin = origin_of("https", str(Address(host, self._https_port)))
            status = 301 if request.method in READS else 308
            request.response_empty(status, [("location", origin + request.path_and_query)])


def _refuse(request: Exchange, reason: str) -> None:
    request.reason = reason
    request.response_str(503, _RETRY, f"{reason}\n")
