"""Reads the recent refusals from the hosts' logs for `dws doctor`. That needs the cluster's key file."""

import time
from collections.abc import Iterable
from functools import partial
from typing import Final

from dws.doctor.connection import Connection
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.refusals import refusals_query, refused_key_findings
from dws.host.logs.reader import read_logs
from dws.logs.reading import LogRequest
from dws.protocol.messages import ClusterStatus

_TIMEOUT_S: Final = 2.0


def survey_refusals(session: Connection, status: ClusterStatus) -> Iterable[Finding]:
    """Use the logs of the hosts that answer, because other checks report the rest. Raises DwsError."""
    if session.keys is None or status.log or not status.pages:
        return ()
    now, connect = time.time(), partial(session.client, timeout_s=_TIMEOUT_S, on_silence=None)
    page = read_logs(LogRequest(refusals_query(now)), session.keys, session.host_of_keys, connect)
    return refused_key_findings(page.entries, now)
