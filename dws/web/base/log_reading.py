"""Reads the log of all hosts for a client of the gateway or of the console, within that client's rights."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dws.access.policy import Principal, readable_folders, visible_key_names
from dws.host.logs.reader import read_logs
from dws.logs.entries import Entry, RequestEntry
from dws.logs.reading import LogPage, LogRequest
from dws.logs.redaction import without_app_path
from dws.sdk.client import connect
from dws.web.base.link import ClusterLink
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.headers import HttpError

#: Each read takes a thread, for several seconds if a host is down.
_READS_MAX: Final = 4
_TIMEOUT_S: Final = 5.0
_NO_RIGHT: Final = "reading the log needs an access key with --admin, --deploy or --write, and no --no-list"
_OTHER_KEY: Final = "no access key with that name has a grant in your folders"
_HOST_MISSING: Final = "it cannot report its requests at the moment"


class LogReading:
    """The reads of one process. Use it only on the event loop's thread."""

    def __init__(self, link: ClusterLink, keys: Path | None) -> None:
        self._link = link
        self._keys = keys
        self._reads = SharedBudget(_READS_MAX, "too many readers of the log; try again")

    async def read(self, reader: Principal, request: LogRequest) -> LogPage:
        """Return the matching entries that the reader may see. Raises HttpError or DwsError."""
        link, config = self._link, self._link.watch.config
        folders = readable_folders(reader, config)
        if folders == ():
            raise HttpError(403, _NO_RIGHT)
        # Otherwise the filter would confirm a guess of a hidden key's name.
        if folders and request.query.key and not visible_key_names({request.query.key}, folders, config):
            raise HttpError(403, _OTHER_KEY)
        request = replace(request, query=replace(request.query, folders=folders))
        key = link.key() if link.key else None
        client = partial(connect, link.balancer, key=key, timeout_s=_TIMEOUT_S, on_silence=None)
        with Claim(self._reads, 1, folders[0].prefix if folders else ""):
            page = await asyncio.to_thread(read_logs, request, self._keys, link.host_directory, client)
        if folders is None:
            return page
        requests = [without_app_path(it) for it in page.entries if isinstance(it, RequestEntry)]
        visible = visible_key_names({it.key for it in requests}, folders, config)
        entries: list[Entry] = [it if it.key in visible else replace(it, key="") for it in requests]
        return replace(page, entries=entries, problems=dict.fromkeys(page.problems, _HOST_MISSING))
