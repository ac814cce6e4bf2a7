"""A model of the catalog without indexes or counters: it computes each answer from three dictionaries."""

from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from dws.catalog.placement_groups import CONFIG_COPIES, GUARD_COPIES, LOG_COPIES
from dws.catalog.tenants import charged_folder
from dws.protocol.limits import MANIFEST_BUCKETS
from dws.protocol.messages import FolderUsage, Record, Revision
from dws.protocol.names import (
    CONFIG_PREFIX,
    MASK_64,
    MULTIPART_PARTS,
    UNLISTED_PREFIXES,
    bucket_of,
    page_key,
    record_hash,
)
from dws.stores.interface import Decision, PageChange
from dws.tenancy.history import folder_of
from dws.tenancy.records import Bucket, setting_of

#: A page's name and one of its versions.
Version = tuple[str, int]


class CatalogModel:
    """The pages, their history and the servers' disks.

    Attributes:
        records: The record of each current or kept version.
        current: The current version of each page.
        revisions: The revisions of versions and of delete markers.
        disks: The versions that each server has reported, with False for a copy that has another digest.
    """

    def __init__(self, servers: Iterable[int]) -> None:
        self.records: dict[Version, Record] = {}
        self.current: dict[str, int] = {}
        self.revisions: dict[Version, Revision] = {}
        self.disks: dict[int, dict[Version, bool]] = {server: {} for server in servers}

    # Changes

    def apply(self, decision: Decision) -> list[str]:
        """Apply a decision, and return the pages that it removes but that did not exist."""
        changes = dict(decision.page_changes())
        absent = [name for name in decision.removes if name not in self.current]
        for name in decision.removes:
            self._retire(name, changes.get(name))
        for record in decision.puts:
            if self.current.get(record.name) != record.version:
                self._retire(record.name, changes.get(record.name))
            self._show(record)
        for name, change in changes.items():
            self._change_history(name, change)
        return absent

    def _show(self, record: Record) -> None:
        self.current[record.name] = record.version
        self.records[record.name, record.version] = record

    def _retire(self, name: str, change: PageChange | None) -> None:
        version = self.current.pop(name, 0)
        if change is None or not change.kept:
            self._purge(name, version)

    def _purge(self, name: str, version: int) -> None:
        self.records.pop((name, version), None)
        self.revisions.pop((name, version), None)

    def _change_history(self, name: str, change: PageChange) -> None:
        if change.restored_at:
            self._retire(name, change)
            self._show(change.restored(self.records[name, change.current]))
        if change.retagged:
            version, tags = change.retagged
            self.records[name, version] = replace(self.records[name, version], packed_extra=tags)
        for version in change.purged:
            self._purge(name, version)
        self.revisions |= {(name, it.version): it for it in change.revisions}

    def hold(self, server: int, records: Iterable[Record]) -> int:
        """Add records to a server's disk, and return how many of them were new."""
        disk = self.disks[server]
        before = len(disk)
        for it in records:
            version = it.name, it.version
            disk.setdefault(version, self.records.get(version, it).digest == it.digest)
        return len(disk) - before

    def release(self, server: int, versions: Iterable[Version]) -> int:
        """Remove versions from a server's disk, and return how many of them it had."""
        return sum(self.disks[server].pop(it, None) is not None for it in versions)

    # Answers

    @property
    def pages(self) -> list[Record]:
        return [self.records[it] for it in sorted(self.current.items())]

    @property
    def kept(self) -> list[Record]:
        return [it for it in self.records.values() if self.current.get(it.name) != it.version]

    @property
    def buckets(self) -> dict[str, Bucket]:
        settings = (setting_of(it) for it in self.pages if it.name.startswith(CONFIG_PREFIX))
        return {it.name: it for it in settings if isinstance(it, Bucket)}

    def holders(self, record: Record) -> tuple[int, ...]:
        return tuple(it for it, disk in sorted(self.disks.items()) if disk.get((record.name, record.version)))

    def groups(self) -> dict[tuple[int, tuple[int, ...]], tuple[int, int]]:
        """Return the number and total size of the versions, by their replica count and servers."""
        sizes = defaultdict(list)
        for record in self.records.values():
            sizes[_copies_of(record), self.holders(record)].append(record.size)
        return {key: (len(it), sum(it)) for key, it in sizes.items()}

    def inventory(self, server: int) -> tuple[list[int], int, set[Version]]:
        """Return the checksums of a server's records, their count, and its strays."""
        disk, sums = self.disks[server], Counter()
        for name, version in disk:
            sums[bucket_of(version)] += record_hash(page_key(name), version)
        strays = {it for it, is_intact in disk.items() if not (is_intact and it in self.records)}
        return [sums[bucket] & MASK_64 for bucket in range(MANIFEST_BUCKETS)], len(disk), strays

    def past(self, name: str) -> list[Revision]:
        """Return the revisions of a page's kept versions and delete markers, oldest first."""
        past = (it for (page, _), it in self.revisions.items() if page == name and not it.is_current)
        return sorted(past, key=lambda it: (it.order, it.version))

    def past_in(self, folder: str) -> dict[Version, Revision]:
        return {
            key: it for key, it in self.revisions.items() if folder_of(key[0]) == folder and not it.is_current
        }

    def usage_of(self, folder: str) -> FolderUsage:
        charged = [it for it in self.pages if charged_folder(it.name) == folder]
        parts = [it.size for it in charged if it.name.startswith(MULTIPART_PARTS)]
        files = [it.size for it in charged if not it.name.startswith(MULTIPART_PARTS)]
        kept = [it for it in self.kept if folder_of(it.name) == folder]
        last_inherited = self.buckets.get(folder, Bucket(folder)).identity.inherited_version
        inherited = [it.size for it in kept if it.version <= last_inherited]
        return FolderUsage(
            pages=len(files), size_bytes=sum(files), parts_bytes=sum(parts),
            kept_versions=len(kept), kept_bytes=sum(it.size for it in kept),
            inherited_versions=len(inherited), inherited_bytes=sum(inherited),
        )  # fmt: skip

    def names_from(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        names = sorted(it for it in self.current if it.startswith(prefix) and it > after)
        return names[:limit], len(names) > limit


def _copies_of(record: Record) -> int:
    if record.copies:
        return record.copies
    if record.name.startswith(CONFIG_PREFIX):
        return CONFIG_COPIES
    if record.name.startswith(UNLISTED_PREFIXES):
        return LOG_COPIES
    return GUARD_COPIES if record.name.endswith("/_headers") else 0
