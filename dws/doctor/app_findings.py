"""The `dws doctor` check for URL prefixes that are still reserved for an app that no longer runs."""

import shlex
from collections.abc import Iterator

from dws.doctor.rules.findings import Finding, notice
from dws.protocol.messages import ClusterStatus
from dws.protocol.names import RESERVATIONS_PREFIX, reserved_app_prefix
from dws.sdk.client import Client


def check_reservations(client: Client, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a notice for each URL prefix that is reserved for an app that the balancer does not list."""
    known = {app.prefix for app in status.apps}
    for record in client.list(RESERVATIONS_PREFIX):
        if (prefix := reserved_app_prefix(record.name)) not in known:
            text = "is reserved for an app that is not running: visitors get 503, and its pages stay hidden"
            remedy = f"start the app, or make the pages public: dws rm {shlex.quote(record.name)}"
            yield notice("app-absent", prefix, text, remedy)
