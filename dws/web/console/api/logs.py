"""The API for the recent requests and warnings that `dws logs` shows."""

from msgspec.structs import replace

from dws.logs.entries import Entry, RequestEntry
from dws.logs.filters import query_of
from dws.logs.query import DEFAULT_LIMIT, LIMIT_MAX, newest
from dws.logs.reading import LogRequest
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters


class _Filters(Parameters):
    site: str | None = None
    bucket: str | None = None
    key: str | None = None
    all: bool = False


async def list_entries(call: Call) -> Document:
    """Return the newest entries. The reading of the log applies the caller's rights."""
    wanted = call.query(_Filters)
    query = query_of(site=wanted.site, bucket=wanted.bucket, key=wanted.key, has_routine=wanted.all)
    if wanted.all:
        query = replace(query, limit=LIMIT_MAX)  # The reads of this route are left out below.
    page = await call.services.logs.read(call.caller.principal, LogRequest(query))
    entries = (it for it in page.entries if not _is_read_of(call.request.path, it))
    return {
        "entries": newest(entries, DEFAULT_LIMIT)[::-1],
        "warnings": [f"The log of {host} is missing: {problem}." for host, problem in page.problems.items()],
    }


def _is_read_of(route: str, entry: Entry) -> bool:
    if not isinstance(entry, RequestEntry) or entry.site or entry.bucket:
        return False
    return entry.group.is_routine and entry.path.partition("?")[0] == route
