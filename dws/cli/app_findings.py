"""The `dws doctor` check for prefixes that are still reserved although no app runs there."""

import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dws.diagnostics.findings import Finding, notice
from dws.messages import ClusterStatus
from dws.names import RESERVATIONS_PREFIX, reserved_app_prefix

if TYPE_CHECKING:
    from dws.sdk.client import Client


def check_reservations(client: "Client", status: ClusterStatus) -> Iterator[Finding]:
    """Yield a notice for each reserved prefix without an app. A dead app has its own finding."""
    known = {app.prefix for app in status.apps}
    for record in client.list(RESERVATIONS_PREFIX):
        if (prefix := reserved_app_prefix(record.name)) not in known:
            text = "is reserved for an app that is not running: visitors get 503, and its pages stay hidden"
            remedy = f"start the app, or make the pages public: dws rm {shlex.quote(record.name)}"
            yield notice("app-absent", prefix, text, remedy)
