"""The `dws doctor` check for URL prefixes that are still reserved for an app that no longer runs."""

from collections.abc import Iterator

from dws.doctor.rules.findings import Finding
from dws.doctor.rules.tenancy import reservation_findings
from dws.protocol.messages import ClusterStatus
from dws.protocol.names import RESERVATIONS_PREFIX
from dws.sdk.client import Client


def check_reservations(client: Client, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a notice for each URL prefix that is reserved for an app that the balancer does not list."""
    yield from reservation_findings(status, client.list(RESERVATIONS_PREFIX))
