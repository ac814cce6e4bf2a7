"""The catalog's index of buckets: their settings, and how much each top-level folder stores."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dws.balancer.metadata.config_index import ConfigIndex
from dws.balancer.metadata.tenants import charged_folder
from dws.protocol.messages import FolderUsage, Record
from dws.protocol.names import LOCKS, RELEASES_FOLDER, RESERVED_PREFIX
from dws.protocol.namespace import Kind, folder_marker, kind_of
from dws.protocol.releases import state_name
from dws.tenancy.history import NO_HISTORY, HistoryPolicy, folder_of, history_of
from dws.tenancy.records import ROOT, Bucket, bucket_named_by, bucket_page, checksum_of, setting_of

#: A site's state counts towards no quota, so that a full bucket can still be rolled back.
_SITE_STATE: Final = state_name("")
#: The endings of the pages that are counted differently from the others in their folder.
_SPECIAL_ENDINGS: Final = (*LOCKS, _SITE_STATE, folder_marker(""), RELEASES_FOLDER.removesuffix("/"))
_EMPTY: Final = FolderUsage()


class Tenants:
    """The settings and sizes of all top-level folders. The catalog reports each page that comes or goes."""

    def __init__(self) -> None:
        self.buckets: dict[str, Bucket] = {}
        self.usage: dict[str, FolderUsage] = {}
        self.checksum = 0
        """The checksum of all configuration records, by which gateways notice a change."""
        self.config = ConfigIndex()
        self.files = 0
        self.file_bytes = 0
        self.tracked: dict[str, HistoryPolicy] = {}
        """The policies of the buckets, including `/`, whose own settings use history or lifecycle rules."""
        self._policies: dict[str, HistoryPolicy] = {}
        """A cache of the policies that apply to buckets, which may depend on the settings of `/`."""
        self._inherited: dict[str, int] = {}
        """The `inherited_version` by which each folder's kept versions are counted, unless it is 0."""
        self._changed: set[str] = set()
        """The buckets whose records have changed since `recount_inherited`."""

    def add(self, record: Record) -> None:
        self._count(record.name, record.size, 1)
        if kind_of(record.name) is Kind.CONFIG:
            self.checksum ^= checksum_of(record.name, record.version)
            self.config.add(record.name, setting := setting_of(record))
            if isinstance(bucket := setting, Bucket):
                self._changed.add(bucket.name)
                self.buckets[bucket.name] = bucket
                self._policies.clear()
                if (policy := history_of({bucket.name: bucket}, bucket.name)).is_tracked:
                    self.tracked[bucket.name] = policy

    def add_all(self, records: list[Record]) -> None:
        """Add many pages. Similar ones are counted together, with one call of `kind_of` for all."""
        files: defaultdict[str, list[Record]] = defaultdict(list)
        releases: defaultdict[str, list[Record]] = defaultdict(list)
        for record in records:
            name = record.name
            if name.endswith(_SPECIAL_ENDINGS):
                self.add(record)
            else:
                (releases if RELEASES_FOLDER in name else files)[name[: name.find("/", 1) + 1]].append(record)
        for record in files.pop(RESERVED_PREFIX, []) + releases.pop(RESERVED_PREFIX, []):
            self.add(record)
        for same in (*files.values(), *releases.values()):
            self._count(same[0].name, sum([record.size for record in same]), len(same))

    def remove(self, name: str, version: int, size_bytes: int) -> None:
        self._count(name, -size_bytes, -1)
        if kind_of(name) is Kind.CONFIG:
            self.checksum ^= checksum_of(name, version)
            self.config.remove(name)
            if (bucket := bucket_named_by(name)) is not None:
                del self.buckets[bucket]
                self._changed.add(bucket)
                self._policies.clear()
                self.tracked.pop(bucket, None)

    def protecting_pages(self) -> list[str]:
        """Return the names of the records for which `protects_pages` is true."""
        return [*map(bucket_page, self.buckets), *self.config.passwords]

    def policy_of(self, folder: str) -> HistoryPolicy:
        """Return the history policy that applies to a top-level folder."""
        bucket = folder if folder in self.buckets else ROOT
        policy = self._policies.get(bucket)
        if policy is None:
            policy = self._policies[bucket] = history_of(self.buckets, folder)
        return policy

    def policy_of_page(self, name: str) -> HistoryPolicy:
        """Return the history policy that applies to a page. Internal pages never have a history."""
        return self.policy_of(folder_of(name)) if kind_of(name).has_history else NO_HISTORY

    def usage_of(self, folder: str) -> FolderUsage:
        """Return a copy of a top-level folder's counters."""
        return replace(self.usage.get(folder, _EMPTY))

    def own_kept_bytes(self, folder: str) -> int:
        """Return the size of a folder's history, without what a removed bucket of its name left."""
        usage = self.usage.get(folder, _EMPTY)
        return usage.kept_bytes - usage.inherited_bytes

    def count_kept(self, name: str, version: int, size_bytes: int, versions: int) -> None:
        """Add kept versions of a page to its folder's counters, or subtract them with negative numbers."""
        usage = self._usage(folder := folder_of(name))
        usage.kept_bytes += size_bytes
        usage.kept_versions += versions
        self._count_inherited(folder, version, size_bytes, versions)
        if usage == _EMPTY:
            del self.usage[folder]

    def _count_inherited(self, folder: str, version: int, size_bytes: int, versions: int) -> None:
        if version <= self._inherited.get(folder, 0):
            self.usage[folder].inherited_bytes += size_bytes
            self.usage[folder].inherited_versions += versions

    def recount_inherited(self, kept_in: Callable[[set[str]], Iterable[tuple[str, int, int]]]) -> None:
        """Update the counters of the buckets that have a new identity.

        Args:
            kept_in: Yields (folder, version, size) for each kept version in some folders.
        """
        outdated = set()
        while self._changed:
            bucket = self.buckets.get(folder := self._changed.pop())
            version = bucket.identity.inherited_version if bucket else 0
            if version != self._inherited.pop(folder, 0) and self.usage.get(folder, _EMPTY).kept_versions:
                self.usage[folder].inherited_bytes = self.usage[folder].inherited_versions = 0
                outdated.add(folder)
            if version:
                self._inherited[folder] = version
        for kept in kept_in(outdated) if outdated else ():
            self._count_inherited(*kept, 1)

    def _count(self, name: str, size_bytes: int, pages: int) -> None:
        if (kind := kind_of(name)).is_counted:
            self.files += pages
            self.file_bytes += size_bytes
        if (folder := charged_folder(name)) is None:
            return
        usage = self._usage(folder)
        if kind is Kind.UPLOAD:
            usage.parts_bytes += size_bytes
        else:
            usage.size_bytes += size_bytes
            usage.pages += pages
        if not usage.pages and usage == _EMPTY:
            del self.usage[folder]

    def _usage(self, folder: str) -> FolderUsage:
        return self.usage.get(folder) or self.usage.setdefault(folder, FolderUsage())

    def check(self, recounted: "Tenants") -> None:
        """Assert that this index equals one that was built from scratch."""
        assert vars(self) | {"_policies": {}} == vars(recounted)
        assert all(policy == history_of(self.buckets, name) for name, policy in self._policies.items())
