"""The versions that a backup saves. They come from a snapshot, unless the cluster cannot provide one.

From history, a backup takes the locks of current pages, and the older versions that are still locked. Without
those versions, anyone who may add delete markers could empty the next backup of a locked bucket.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from heapq import merge
from itertools import chain, groupby
from typing import Final

from msgspec.structs import replace

from dws.backup.base.interface import Reporter
from dws.backup.base.manifest import CONTENT_KINDS
from dws.client.operation import SimpleRequest
from dws.errors import DwsError, Full, Stale, TimedOut
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import (
    ClaimVersions,
    ClusterStatus,
    PageVersion,
    ReadSnapshot,
    Record,
    SnapshotEntry,
    SnapshotPart,
    Versions,
    View,
)
from dws.protocol.names import TENANCY_PREFIXES, kind_of
from dws.runtime.spill import Sorter, SpilledList, UncompressedList
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client, calls_of
from dws.sdk.paging import versions_of
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.records import BUCKETS

_log = logging.getLogger("dws.backup")

_RENEW_S: Final = 1.0
#: The end of a backup waits for the last renewal and the release, also if the cluster is down.
_TIMEOUT_S: Final = 5.0

#: How often a new snapshot is requested because the leader changed during the download of the last one.
_RESTARTS_MAX: Final = 3
_CREATION_TIMEOUT_S: Final = 4 * 3_600.0
_POLL_MIN_S: Final = 0.005
_POLL_MAX_S: Final = 1.0


class Claim:
    """Takes a claim on all versions, and renews it in a thread until `close`, however slow the target is.

    Attributes:
        request: The next renewal. Narrow it as soon as it is known which versions are not needed.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        first = ClaimVersions(os.urandom(16))
        client.internal.run(_send, first, client.timeout_s)
        self.request = replace(first, is_renewal=True)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dws-claim", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(_RENEW_S):
            self._try_to_send(self.request)
        self._try_to_send(replace(self.request, newest_version=0))

    def _try_to_send(self, request: ClaimVersions) -> None:
        try:
            self._client.internal.run(_send, request, _TIMEOUT_S)
        except DwsError as error:
            # The backup reports any version that it loses, and a claim that is not released expires.
            _log.info("cannot update the backup's claim: %s", error)


async def _send(client: ClientCalls, request: ClaimVersions, timeout_s: float) -> None:
    await client.internal.runner.result(
        SimpleRequest(client.internal.runner.directory, time.monotonic() + timeout_s, request)
    )


class LiveListing:
    """Lists the pages while they are saved. That is one moment only if nothing changes meanwhile.

    Attributes:
        locked: The buckets with Object Lock.
        versioned: The buckets with S3 versioning.
    """

    def __init__(self, client: Client, before: ClusterStatus, *, with_versions: bool) -> None:
        self._client = client
        self._before = before
        self._with_versions = with_versions
        self.locked, self.versioned = _locked_and_versioned(client.list(BUCKETS))

    def content(self) -> Iterator[SnapshotEntry]:
        """Yield the versions of all pages but the configuration and the logs, by name and oldest first."""
        buckets = self.locked | self.versioned
        records = self._client.list("/", kinds=CONTENT_KINDS)
        current = (SnapshotEntry(it) for it in records if folder_of(it.name) not in buckets)
        versions = chain.from_iterable(map(self._versions, sorted(buckets, key=lambda it: f"{it}/")))
        return merge(current, versions, key=lambda it: it.record.name)

    def _versions(self, bucket: str) -> Iterator[SnapshotEntry]:
        for page, is_current in versions_to_save(self._client, bucket, with_versions=self._with_versions):
            if page.record and kind_of(page.name) in CONTENT_KINDS:
                yield SnapshotEntry(page.record, page.revision.lock, is_current, page.revision.is_null)

    def internal(self, prefix: str) -> Iterator[Record]:
        """Yield the records below one of TENANCY_PREFIXES."""
        return self._client.list(prefix)

    def release_before(self, name: str) -> None:
        """Note that the files with earlier names have been saved."""

    def is_one_moment(self, after: ClusterStatus) -> bool:
        return (self._before.epoch, self._before.decision) == (after.epoch, after.decision)


class Snapshot:
    """The catalog at one decision, with the interface of LiveListing.

    It is downloaded completely before any content, so that a later failover does not affect it.
    """

    def __init__(self, client: Client, claim: Claim, reporter: Reporter, request: ReadSnapshot) -> None:
        self._claim = claim
        self._with_versions = request.with_versions
        self._content = UncompressedList(list[SnapshotEntry])
        self._internal = SpilledList(list[Record])
        newest_version = 0
        for entries in _parts(client, request, reporter):
            newest_version = max([newest_version, *(it.record.version for it in entries)])
            for entry in entries:
                if kind_of(entry.record.name) in CONTENT_KINDS:
                    self._content.append(entry)
                elif entry.record.name.startswith(TENANCY_PREFIXES):
                    self._internal.append(entry.record)
        claim.request = replace(claim.request, newest_version=newest_version)
        self.locked, self.versioned = _locked_and_versioned(self.internal(BUCKETS))
        self._now = lock_time(client) if self.locked else 0.0

    def content(self) -> Iterator[SnapshotEntry]:
        return (entry for entry in self._content if entry.is_current or self._is_wanted(entry))

    def _is_wanted(self, older: SnapshotEntry) -> bool:
        bucket = folder_of(older.record.name)
        if self._with_versions and bucket in self.versioned:
            return True
        return bucket in self.locked and older.lock is not None and older.lock.protects(self._now)

    def internal(self, prefix: str) -> Iterator[Record]:
        return (record for record in self._internal if record.name.startswith(prefix))

    def release_before(self, name: str) -> None:
        self._claim.request = replace(self._claim.request, read_before=name)

    def is_one_moment(self, after: ClusterStatus) -> bool:
        return True


Listing = LiveListing | Snapshot


@contextmanager
def open_listing(
    client: Client, status: ClusterStatus, reporter: Reporter, *, with_versions: bool,
    meanwhile: Callable[[], None] = lambda: None,
) -> Iterator[Listing]:  # fmt: skip
    """Return the cluster's versions. Those of a snapshot stay readable until the block ends.

    If the balancer takes a snapshot, `meanwhile` is called during its scan. If that call outlasts the idle
    snapshot, the balancer takes another one.
    """
    with ExitStack() as stack:
        try:
            # The claim comes first, so that it covers every version that is removed after the snapshot.
            claim = stack.enter_context(closing(Claim(client)))
            _ask(client, request := ReadSnapshot(os.urandom(16), 0, with_versions))
            meanwhile()
            listing: Listing = _take_snapshot(client, claim, reporter, request)
        except Full as error:
            reporter.warn(f"{error}; the backup continues without a snapshot")
            stack.close()
            listing = LiveListing(client, status, with_versions=with_versions)
        yield listing


def _take_snapshot(client: Client, claim: Claim, reporter: Reporter, request: ReadSnapshot) -> Snapshot:
    for _ in range(_RESTARTS_MAX):
        with suppress(Stale):
            return Snapshot(client, claim, reporter, request)
        request = replace(request, snapshot=os.urandom(16))
    return Snapshot(client, claim, reporter, request)


def _parts(client: Client, request: ReadSnapshot, reporter: Reporter) -> Iterator[list[SnapshotEntry]]:
    """Take a snapshot and yield its parts. Raises Stale after a failover."""
    reporter.begin("take a snapshot")
    began = time.monotonic()
    while not (first := _ask(client, request)).parts:
        if (waited_s := time.monotonic() - began) > _CREATION_TIMEOUT_S:
            raise TimedOut(f"the balancer took no snapshot in {waited_s:,.0f} s; run `dws doctor`")
        reporter.advance(0)
        time.sleep(min(_POLL_MIN_S + waited_s / 20, _POLL_MAX_S))
    for number in range(first.parts):
        part = _ask(client, replace(request, part=number)) if number else first
        if (part.decision, part.parts) != (first.decision, first.parts):
            raise Stale("another balancer took over during the backup's snapshot; start the backup again")
        reporter.advance(len(part.entries))
        yield part.entries


def _ask(client: Client, request: ReadSnapshot) -> SnapshotPart:
    part: SnapshotPart = client.internal.call(request)
    return part


def _locked_and_versioned(records: Iterable[Record]) -> tuple[set[str], set[str]]:
    buckets = ClusterConfig(records).buckets
    locked = {name for name, it in buckets.items() if it.object_lock is not None}
    return locked, {name for name, it in buckets.items() if it.versioning}


def listed_versions(
    client: Client, prefix: str, after: str = "", limit: int = LIST_MAX_ENTRIES
) -> Iterator[PageVersion]:
    """Yield the versions and delete markers that S3 lists, by name and newest first, `limit` per request."""
    for reply in versions_of(calls_of(client), Versions(prefix, view=View.LISTED, after=after, limit=limit)):
        yield from reply.versions


def lock_time(client: Client) -> float:
    """Return the earlier of the two clocks, so that no version is lost while its lock is still in force."""
    return min(time.time(), client.version_listing("/", limit=1).now)


def versions_to_save(
    client: Client, bucket: str, *, with_versions: bool = False
) -> Iterator[tuple[PageVersion, bool]]:
    """Yield each page's older versions, oldest first, and then its current one, which is marked True.

    Without `with_versions`, only the locked older versions are included.
    """
    now = lock_time(client)

    def is_saved(older: PageVersion) -> bool:
        return with_versions or (older.revision.lock is not None and older.revision.lock.protects(now))

    wanted = (it for it in listed_versions(client, f"/{bucket}/") if it.revision.is_current or is_saved(it))
    for _, listed in groupby(wanted, lambda page: page.name):
        # The versions of a page that changes between two requests may be listed twice.
        unique = Sorter(list[PageVersion], lambda page: page.version, listed).distinct()
        by_age = iter(Sorter(list[PageVersion], _age_order, unique))
        newest = next(by_age)
        for page in by_age:
            if is_saved(newest):
                yield newest, False
            newest = page
        yield newest, newest.revision.is_current


def _age_order(page: PageVersion) -> tuple[bool, int, int]:
    return page.revision.is_current, page.revision.order, page.version
