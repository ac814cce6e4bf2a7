"""The `dws doctor` command: probe the cluster from this host, and print each problem with its remedy.

The rules that turn the observations into findings are in `dws.doctor.rules.cluster`.
"""

import email.utils
import http.client
import ssl
import time
from collections.abc import Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import click

from dws.cli import exits, output
from dws.cli.diagnostics.host_survey import survey_hosts
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.doctor import app_findings, release_findings, site_checks, tenancy_findings
from dws.doctor.backup_survey import survey_backups
from dws.doctor.host_findings import adapted_to_hosts
from dws.doctor.rules.cluster import examine
from dws.doctor.rules.findings import Finding, Observations, ServerProbe, notice
from dws.errors import DwsError, Unreachable
from dws.protocol.messages import DEAD, ClusterStatus, ServerStatus, to_plain
from dws.runtime.endpoints import endpoints_of

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: Pause between the two status requests. A rejected server retries every second, so this covers a retry.
_BETWEEN_S: Final = 1.5
_SERVER_TIMEOUT_S: Final = 2.0
_HTTP_TIMEOUT_S: Final = 2.0
_HANDSHAKE_TIMEOUT_S: Final = 1.0
#: Maximum number of dead servers to probe, most recently seen first. Most take the whole timeout.
_DEAD_MAX: Final = 5
#: Maximum number of app prefixes to check for hidden pages. Each check costs one request.
_PREFIXES_MAX: Final = 100


@click.command(
    epilog="""\b
Examples:
  dws doctor
  dws doctor --json | jq -r '.problems[] | .where + ": " + .text'

\b
Exit codes: 0 healthy, 1 problems found, 4 the balancer does not respond.
"""
)
@client_command
def doctor(session: Session, /) -> int:
    """Check the cluster for problems and suggest how to fix them.

    Requests the status from the balancer twice, and connects from this host to each web server and its HTTP
    endpoint. Also checks the `_headers` and `_redirects` files of sites, buckets, access keys, domains and
    the last backup. With the key file, it checks each host of `dws host run` too.
    """
    with session.client() as client, ProgressBar("doctor"):
        first = _first_status(session, client)
        probes = _probe_servers(session, first)
        time.sleep(_BETWEEN_S)
        sent_at = time.time()
        last = client.status()
        clock_s = _clock_skew_s(last.counters, sent_at)
        hosts, balancers = survey_hosts(session, last), ",".join(endpoints_of(session.balancer))
        seen = Observations(
            first, last, probes, balancers, session.key is not None, _hidden_pages(client, last),
            client.relay, clock_s, _site_findings(session, last), hosts.on_hosts, hosts.findings,
            survey_backups(client, last).findings,
        )  # fmt: skip
    found = examine(seen)
    if hosts.snapshot is not None:
        found = adapted_to_hosts(found, hosts.snapshot)
    problems = [finding for finding in found if finding.level == "problem"]
    notices = [finding for finding in found if finding.level != "problem"]
    plain = {"healthy": not problems, "problems": to_plain(problems), "notices": to_plain(notices)}
    session.print_result(plain, _text(seen.later, found))
    return exits.FAILED if problems else exits.OK


def _first_status(session: Session, client: "Client") -> ClusterStatus:
    try:
        return client.status()
    except Unreachable:
        if session.host_of_keys:
            output.warn("no balancer leads; `dws host ls` shows which hosts and nodes are down")
        raise


def _hidden_pages(client: "Client", status: ClusterStatus) -> dict[str, str]:
    """Return, for each app's URL prefix, one stored page that visitors cannot reach because of the app.

    An app at `/` hides no pages, because stored pages take precedence there.
    """
    prefixes = {app.prefix for app in status.apps if app.state != DEAD} - {"/"}
    pages = {prefix: next(client.list(prefix), None) for prefix in sorted(prefixes)[:_PREFIXES_MAX]}
    return {prefix: page.name for prefix, page in pages.items() if page is not None}


def _site_findings(session: Session, status: ClusterStatus) -> list[Finding]:
    """Return the `dws doctor` findings for invalid `_headers` and `_redirects` files, URL prefixes reserved
    for absent apps, deployed sites that lack files, and the configuration. A failed request yields only a
    notice."""
    if status.log or not status.pages:
        return []
    sites = session.settings.get("sites")
    with session.client(timeout_s=_SERVER_TIMEOUT_S) as client:
        found = list(tenancy_findings.check_tenancy(client, status, session.key))
        try:
            return [
                *found,
                *site_checks.check_cluster(client, site_checks.cluster_sites(client, sites)),
                *app_findings.check_reservations(client, status),
                *release_findings.check_releases(client),
            ]
        except DwsError as error:
            text = f"the _headers and _redirects files of sites could not be checked: {error}"
            return [*found, notice("rules-unread", "cluster", text, "run `dws doctor` again")]


def _probe_servers(session: Session, status: ClusterStatus) -> dict[int, ServerProbe]:
    known = [server for server in status.servers if server.endpoint]
    others = [server for server in known if server.state != DEAD]
    # Skip a dead server if a live one now uses its endpoint, because the live one would reply.
    taken = {server.endpoint for server in others}
    dead = [server for server in known if server.endpoint not in taken]
    dead.sort(key=lambda server: server.last_beat_age_s)
    with session.client(timeout_s=_SERVER_TIMEOUT_S) as client:
        return {server.number: _probe_server(session, client, server) for server in others + dead[:_DEAD_MAX]}


def _probe_server(session: Session, client: "Client", server: ServerStatus) -> ServerProbe:
    from dws.auth.key_mismatch import refusal

    probe, sent_at = ServerProbe(), time.time()
    try:
        counters = client.node_stats(server.name, 0, number=server.number).counters
    except DwsError as error:
        probe.error = str(error)
        probe.rejects_key = refusal(server.endpoint, session.key, _HANDSHAKE_TIMEOUT_S) is not None
    else:
        probe.counters = counters
        probe.files = int(counters.get("process open files", 0))
        probe.files_max = int(counters.get("process open files at most", 0))
        probe.clock_s = _clock_skew_s(counters, sent_at)
    if server.http_endpoint and server.state != DEAD:
        _probe_http(server.http_endpoint, probe)
    return probe


def _clock_skew_s(counters: Mapping[str, float], sent_at: float) -> float | None:
    """Return how many seconds a node's clock is ahead of the local clock, or None if it is not reported.

    The result is negative if the node is behind. Request latency never counts as clock skew.
    """
    if (clock_ms := counters.get("process clock ms")) is None:
        return None
    theirs = clock_ms / 1000
    return theirs - min(max(theirs, sent_at), time.time())


def _probe_http(url: str, probe: ServerProbe) -> None:
    """Probe an HTTP endpoint and record the result in `probe`. Any response counts as reachable.

    The Date header supplies the clock of older servers that do not report it in their counters.
    """
    try:
        with closing(_connection(url)) as connection:
            connection.request("HEAD", "/")
            if isinstance(connection.sock, ssl.SSLSocket) and (cert := connection.sock.getpeercert()):
                probe.certificate_s = ssl.cert_time_to_seconds(str(cert["notAfter"])) - time.time()
            date = email.utils.parsedate_tz(connection.getresponse().getheader("Date"))
    except ssl.SSLCertVerificationError as error:
        probe.certificate_error = error.verify_message
    except (OSError, http.client.HTTPException) as error:
        probe.http_error = str(error) or type(error).__name__
    else:
        if date and probe.clock_s is None:
            probe.clock_s = email.utils.mktime_tz(date) - time.time()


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


def _text(status: ClusterStatus, found: list[Finding]) -> str:
    problems = sum(finding.level == "problem" for finding in found)
    lines = [
        f"{'problem' if finding.level == 'problem' else 'notice '}  {output.printable(finding.where)}:"
        f" {output.printable(finding.text)}\n         next: {output.printable(finding.next)}"
        for finding in found
    ]
    whole = f"{output.counted(len(status.servers), 'web server')}, {output.pages_text(status.pages)}"
    verdict = f"{output.counted(problems, 'problem')}; {whole}" if problems else f"healthy: {whole}"
    return "\n".join([*lines, verdict])
