"""The checks that read every bucket, site or page name. The more they cost, the less often they run."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Final

from dws.doctor.connection import Connection
from dws.doctor.release_survey import check_releases, recheck_releases
from dws.doctor.rules.findings import Finding
from dws.doctor.site_checks import check_cluster, cluster_sites
from dws.doctor.surveys import CpuBudget, Scan
from dws.doctor.tenancy_survey import check_tenancy
from dws.protocol.messages import ClusterStatus
from dws.sdk.client import Client

_TIMEOUT_S: Final = 2.0
#: Shares of one core. Three small ones and that of the releases add up to 0.85 %.
_SMALL_SHARE: Final = 0.0015
RELEASES_SHARE: Final = 0.004

_Check = Callable[[Client], Iterable[Finding]]


class Scans:
    """`sites` is the local setting of that name. The check of releases stops after `releases_max_s`."""

    def __init__(self, session: Connection, sites: Mapping[str, str], releases_max_s: float) -> None:
        self._session, self._sites, self._releases_max_s = session, sites, releases_max_s
        self._tenancy = Scan("config-unchecked", "buckets, access keys and domains")
        self._rules = Scan("rules-unread", "the _headers and _redirects files of sites")
        self._releases = Scan("releases-unchecked", "the releases of sites")
        self._tenancy_budget, self._rules_budget = CpuBudget(_SMALL_SHARE), CpuBudget(_SMALL_SHARE)
        self._releases_budget, self._recheck_budget = CpuBudget(RELEASES_SHARE), CpuBudget(_SMALL_SHARE)

    def start_due(self, status: ClusterStatus) -> None:
        def start(scan: Scan, budget: CpuBudget, check: _Check, remote_s: Iterable[float] = ()) -> None:
            if not status.pages:
                scan.start(list)
            elif not scan.is_running and budget.is_due:
                scan.start(partial(self._run, check, budget, remote_s))

        start(self._tenancy, self._tenancy_budget, lambda it: check_tenancy(it, status, self._session.key))
        start(self._rules, self._rules_budget, lambda it: check_cluster(it, cluster_sites(it, self._sites)))
        if self._releases_budget.is_due:
            # The balancer may read the names from a slow disk, so the cost of the search is measured.
            searches_s: list[float] = []
            check = partial(check_releases, limit_s=self._releases_max_s, on_search=searches_s.append)
            start(self._releases, self._releases_budget, check, searches_s)
        elif self._releases.found:
            # A repaired site must not stay a problem until all sites are read again.
            start(self._releases, self._recheck_budget, lambda it: recheck_releases(it, self._releases.found))

    def wait(self, deadline: float) -> list[Finding]:
        return [it for scan in (self._tenancy, self._rules, self._releases) for it in scan.wait(deadline)]

    def _run(self, check: _Check, budget: CpuBudget, remote_s: Iterable[float]) -> Iterator[Finding]:
        began_s = time.thread_time()
        try:
            with self._session.client(timeout_s=_TIMEOUT_S, on_silence=None) as client:
                yield from check(client)
        finally:
            budget.charge(time.thread_time() - began_s, sum(remote_s))
