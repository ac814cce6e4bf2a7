"""Observes a cluster from this host, and applies all rules to the observations."""

import time
from collections.abc import Mapping
from typing import Final

from dws.doctor import app_findings, release_findings, site_checks, tenancy_findings
from dws.doctor.backup_survey import survey_backups
from dws.doctor.bulk_survey import survey_bulk_changes
from dws.doctor.connection import Connection
from dws.doctor.host_findings import adapted_to_hosts
from dws.doctor.host_survey import survey_hosts
from dws.doctor.probes import clock_skew_s, probe_servers
from dws.doctor.rules.cluster import examine
from dws.doctor.rules.findings import Diagnosis, Finding, Observations, notice
from dws.errors import DwsError
from dws.protocol.messages import DEAD, ClusterStatus
from dws.runtime.endpoints import endpoints_of
from dws.sdk.client import Client

#: Pause between the two status requests. A rejected server retries every second, so this covers a retry.
_BETWEEN_S: Final = 1.5
_SITES_TIMEOUT_S: Final = 2.0
#: Maximum number of app prefixes to check for hidden pages. Each check costs one request.
_PREFIXES_MAX: Final = 100


def diagnose(session: Connection, sites: Mapping[str, str]) -> tuple[Diagnosis, ClusterStatus]:
    """Return the findings and the last status. This blocks for seconds; see `background.py` for event loops.

    `sites` is the local setting of that name. Raises DwsError if the balancer does not respond.
    """
    with session.client() as client:
        first = client.status()
        probes = probe_servers(session, first)
        time.sleep(_BETWEEN_S)
        sent_at = time.time()
        last = client.status()
        clock_s = clock_skew_s(last.counters, sent_at)
        hosts, balancers = survey_hosts(session, last), ",".join(endpoints_of(session.balancer))
        seen = Observations(
            first, last, probes, balancers, session.key is not None, _hidden_pages(client, last),
            client.relay, clock_s, _site_findings(session, last, sites), hosts.on_hosts, hosts.findings,
            survey_backups(client, last).findings, survey_bulk_changes(client, last).findings,
        )  # fmt: skip
    found = examine(seen)
    if hosts.snapshot is not None:
        found = adapted_to_hosts(found, hosts.snapshot)
    problems = [finding for finding in found if finding.level == "problem"]
    notices = [finding for finding in found if finding.level != "problem"]
    return Diagnosis(not problems, problems, notices), last


def _hidden_pages(client: Client, status: ClusterStatus) -> dict[str, str]:
    """Return, for each app's URL prefix, one stored page that visitors cannot reach because of the app.

    An app at `/` hides no pages, because stored pages take precedence there.
    """
    prefixes = {app.prefix for app in status.apps if app.state != DEAD} - {"/"}
    pages = {prefix: next(client.list(prefix), None) for prefix in sorted(prefixes)[:_PREFIXES_MAX]}
    return {prefix: page.name for prefix, page in pages.items() if page is not None}


def _site_findings(session: Connection, status: ClusterStatus, sites: Mapping[str, str]) -> list[Finding]:
    """Return the `dws doctor` findings for invalid `_headers` and `_redirects` files, URL prefixes reserved
    for absent apps, deployed sites that lack files, and the configuration. A failed request yields only a
    notice."""
    if status.log or not status.pages:
        return []
    with session.client(timeout_s=_SITES_TIMEOUT_S) as client:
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
