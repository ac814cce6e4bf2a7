"""The I/O layer of a gateway's lookups in its host's catalog. It never waits for the disk."""

import asyncio
import logging
from math import inf
from pathlib import Path
from typing import Final

import msgspec

from dws.catalog.disk.catalog_file import ROWS
from dws.catalog.disk.freshness import NEVER, freshest
from dws.catalog.disk.header import Header
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.tables import Overlay
from dws.client.local_reads import LocalCatalog, LocalReads
from dws.client.lookup import Lookup
from dws.errors import DwsError
from dws.host.directory import HostDirectory
from dws.protocol.messages import Located, VersionList, Versions
from dws.protocol.names import CONFIG_PREFIX
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.sdk.transport.lease_keeper import lease_clock
from dws.stores.lmdb_snapshot import Snapshot, WatchedLmdb
from dws.web.base.link import ClusterLink

_log = logging.getLogger("dws.gateway")

_REFRESH_EVERY_S: Final = 0.05
#: The first attempt to read the catalog only starts the thread that opens it.
_RETRY_S: Final = 0.002
#: A state of the catalog is dropped at this age, so that an idle process has none of it in memory.
_KEEP_S: Final = 2.0


class HostCatalog:
    """Answers the lookups of a link where it can. Use it only on the event loop's thread."""

    def __init__(self, directory: HostDirectory, link: ClusterLink) -> None:
        self._directory = directory
        self._link = link
        self._reads = LocalReads(link.lease.state)
        self._file = WatchedLmdb(self._find)
        self._snapshot: Snapshot | None = None
        self._refreshed_at = -inf
        self._is_asking = False
        self._expiry: asyncio.TimerHandle | None = None

    def close(self) -> None:
        self._drop()
        self._file.close()

    def learn(self, reply: Located) -> None:
        self._reads.learn(reply)

    def locate(self, names: tuple[str, ...], needs_live_copy: bool) -> Lookup | None:
        calls, lookup = self._link.calls, self._reads.locate(names, self._refresh())
        for page in lookup.pages.values() if lookup else ():
            # Only the balancer knows whether the servers of other hosts are alive.
            is_here = not needs_live_copy or any(map(calls.data_directory, page.holders))
            page.holders = page.holders or list(calls.directory.servers)
            if not is_here and self._link.segments.read(page) is None:
                return None
        return lookup

    def versions(self, request: Versions) -> VersionList | None:
        return self._reads.versions(request, self._refresh())

    def _find(self) -> Path | None:
        confirmed, folder = freshest(self._directory.balancer, self._directory.catalog_copy)
        return None if confirmed == NEVER else folder / CATALOG_NAME

    def _refresh(self) -> float:
        """Move on to the catalog's latest state if that is due, and return the time."""
        self._link.lease.poll()
        due_at = self._refreshed_at + (_RETRY_S if self._snapshot is None else _REFRESH_EVERY_S)
        if due_at < (now := lease_clock()) < self._link.lease.state.until:
            self._refreshed_at = now
            try:
                self._open(self._file.snapshot(ROWS))
            except (DwsError, msgspec.DecodeError) as error:
                _log.debug("cannot read this host's catalog: %s", error)
                self._drop()
            if self._snapshot is not None and self._reads.needs_reply() and not self._is_asking:
                self._is_asking = True
                self._link.lookups.locate(CONFIG_PREFIX).add_done_callback(self._answered)
        return now

    def _open(self, snapshot: Snapshot) -> None:
        if snapshot is not self._snapshot:
            self._drop()
            header = Header(Overlay(rows := LmdbRows(snapshot)))
            self._reads.local = LocalCatalog(rows, header.fields.nonce, header.applied())
            self._snapshot, self._expiry = snapshot, self._link.loop.call_later(_KEEP_S, self._drop)

    def _drop(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._snapshot = self._reads.local = self._expiry = None

    def _answered(self, lookup: "asyncio.Future[Lookup]") -> None:
        self._is_asking = False
        lookup.exception()  # the requests that wait for the balancer report its failures
