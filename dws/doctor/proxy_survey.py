"""The `dws doctor` check of the proxies. It reads few records, so that it can be a part of every run."""

from collections.abc import Iterator

from dws.doctor.rules.findings import Finding
from dws.doctor.rules.proxies import proxy_findings
from dws.protocol.messages import ClusterStatus
from dws.sdk.client import Client
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import DOMAINS, PROXIES


def survey_proxies(client: Client, status: ClusterStatus) -> Iterator[Finding]:
    if status.pages and (records := list(client.list(PROXIES))):
        yield from proxy_findings(ClusterConfig([*records, *client.list(DOMAINS)]), status)
