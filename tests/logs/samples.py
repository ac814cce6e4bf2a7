"""Log entries for tests, and a read of a gateway's log."""

from urllib.parse import quote

import msgspec

from dws.logs.entries import RequestEntry, WarningEntry
from dws.logs.query import LIMIT_MAX, Query
from dws.logs.reading import LogRequest
from dws.protocol.urls import LOGS

_DEFAULTS = {
    "host": "one", "address": "192.0.2.1", "domain": "", "site": "", "bucket": "", "method": "GET",
    "path": "/", "key": "", "reason": "",
}  # fmt: skip


def request(at=1.0, status=403, **fields):
    return RequestEntry(at=float(at), status=status, **_DEFAULTS | fields)


def warning(at=1.0, node="balancer"):
    return WarningEntry(float(at), "one", node, "warning", "the disk is slow")


def log_path(**query):
    """Return the path and query with which `dws logs` asks a gateway."""
    return f"{LOGS}?{quote(msgspec.json.encode(LogRequest(Query(limit=LIMIT_MAX, **query))))}"
