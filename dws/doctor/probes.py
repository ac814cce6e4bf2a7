"""Connects from this host to each web server and its HTTP endpoint."""

import http.client
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from dws.auth.key_mismatch import refusal
from dws.doctor.connection import Connection
from dws.doctor.rules.findings import ServerProbe
from dws.errors import DwsError
from dws.protocol.messages import DEAD, ClusterStatus, ServerStatus
from dws.protocol.urls import LIVE
from dws.sdk.client import Client

_SERVER_TIMEOUT_S: Final = 2.0
_HTTP_TIMEOUT_S: Final = 2.0
_HANDSHAKE_TIMEOUT_S: Final = 1.0
#: Maximum number of dead servers to probe, most recently seen first. Most take the whole timeout.
_DEAD_MAX: Final = 5
_AT_ONCE: Final = 32


def probe_servers(session: Connection, status: ClusterStatus) -> dict[int, ServerProbe]:
    known = [server for server in status.servers if server.endpoint]
    others = [server for server in known if server.state != DEAD]
    # Skip a dead server if a live one now uses its endpoint, because the live one would reply.
    taken = {server.endpoint for server in others}
    dead = [server for server in known if server.endpoint not in taken]
    dead.sort(key=lambda server: server.last_beat_age_s)
    servers = others + dead[:_DEAD_MAX]
    with session.client(timeout_s=_SERVER_TIMEOUT_S) as client, ThreadPoolExecutor(_AT_ONCE) as pool:
        probes = pool.map(partial(_probe_server, session, client), servers)
        return {server.number: probe for server, probe in zip(servers, probes, strict=True)}


def _probe_server(session: Connection, client: Client, server: ServerStatus) -> ServerProbe:
    probe, sent_at = ServerProbe(), time.time()
    try:
        # A request for no pages would get the counters of all sites instead.
        counters = client.node_stats(server.name, 1, number=server.number).counters
    except DwsError as error:
        probe.error = str(error)
        probe.rejects_key = refusal(server.endpoint, session.key, _HANDSHAKE_TIMEOUT_S) is not None
    else:
        probe.counters = counters
        probe.files = int(counters.get("process open files", 0))
        probe.files_max = int(counters.get("process open files at most", 0))
        probe.clock_s = clock_skew_s(counters, sent_at)
    if server.http_endpoint and server.state != DEAD:
        _probe_http(server.http_endpoint, probe)
    return probe


def clock_skew_s(counters: Mapping[str, float], sent_at: float) -> float | None:
    """Return how many seconds a node's clock is ahead of the local clock, or None if it is not reported.

    The result is negative if the node is behind. Request latency never counts as clock skew.
    """
    if (clock_ms := counters.get("process clock ms")) is None:
        return None
    theirs = clock_ms / 1000
    return theirs - min(max(theirs, sent_at), time.time())


def _probe_http(url: str, probe: ServerProbe) -> None:
    """Probe an HTTP endpoint and record the result in `probe`. Any response counts as reachable."""
    try:
        with closing(_connection(url)) as connection:
            connection.request("HEAD", LIVE)  # a page would count as a visit
            if isinstance(connection.sock, ssl.SSLSocket) and (cert := connection.sock.getpeercert()):
                probe.certificate_s = ssl.cert_time_to_seconds(str(cert["notAfter"])) - time.time()
            connection.getresponse().close()
    except ssl.SSLCertVerificationError as error:
        probe.certificate_error = error.verify_message
    except (OSError, http.client.HTTPException) as error:
        probe.http_error = str(error) or type(error).__name__


def _connection(url: str) -> http.client.HTTPConnection:
    """Return an HTTP or HTTPS connection to `url`. With HTTPS, accept a certificate from any issuer and for
    any host name, so that `dws doctor` can read its expiry date. This is safe because nothing secret is sent.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    if parts.scheme != "https":
        return http.client.HTTPConnection(host, parts.port, timeout=_HTTP_TIMEOUT_S)
    port = parts.port or http.client.HTTPS_PORT
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Python exposes validity dates only of trusted certificates, so trust the one presented.
    context.load_verify_locations(cadata=ssl.get_server_certificate((host, port), timeout=_HTTP_TIMEOUT_S))
    return http.client.HTTPSConnection(host, port, timeout=_HTTP_TIMEOUT_S, context=context)
