"""The catalog's index of buckets: their settings, and how much each top-level folder stores."""

from collections import deque
from collections.abc import Iterable
from typing import Final, cast

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from dws.catalog.current_pages import SITE_STATE
from dws.catalog.entries import Entry, decode_entry
from dws.catalog.layout import FOLDERS, HISTORY
from dws.catalog.tables import Tables, end_of
from dws.catalog.totals import CounterRows, Totals
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import FolderUsage, Record, SpaceUse
from dws.protocol.names import MULTIPART_PARTS, Kind, kind_of
from dws.tenancy.config import top_folder
from dws.tenancy.history import NO_HISTORY, HistoryPolicy, folder_of, history_of
from dws.tenancy.records import (
    DOMAINS,
    KEYS,
    ROOT,
    AccessKey,
    AppGroups,
    Bucket,
    Domain,
    HostCertificate,
    Setting,
    SitePassword,
    bucket_named_by,
    checksum_of,
    protects_pages,
    setting_of,
)
from dws.tenancy.records.kind import KINDS_BY_TYPE
from dws.tenancy.records.registry import REMOVALS_KEPT, record_kind, removal_time, required_prefixes
from dws.tenancy.space import space_of

#: The kept versions that one step of a recount examines.
_RECOUNT_ROWS: Final = 200

_Tables = dict[type[Setting], dict[str, Setting]]


def _folders_of(page: str, setting: Setting) -> set[str]:
    return set(map(top_folder, record_kind(page).covers(setting)))


class ConfigIndex(Struct):
    """An index of the records by their page names.

    Attributes:
        removals: The time of each removal that can be forgotten.
        domain_of: The domain of each certificate that is used only while that domain exists.
        keys: The access keys that are not revoked, by their own names.
        by_type: The readable records, except those in `removals`. Three of its tables also have typed fields.
        by_folder: The same records, by each top-level folder in which they cover something.
    """

    in_use: set[str] = set()
    removals: dict[str, float] = {}
    domain_of: dict[str, str] = {}
    app_groups: dict[str, AppGroups] = {}
    passwords: dict[str, SitePassword] = {}
    keys: dict[str, AccessKey] = {}
    domains: dict[str, Domain] = {}
    by_type: _Tables = {}
    by_folder: dict[str, dict[str, Setting]] = {}

    def __post_init__(self) -> None:
        typed = {AppGroups: self.app_groups, SitePassword: self.passwords, Domain: self.domains}
        self.by_type = {record_type: {} for record_type in KINDS_BY_TYPE} | cast(_Tables, typed)

    def add(self, name: str, setting: Setting | None) -> None:
        if (removed_at := removal_time(setting)) and not protects_pages(name):
            self.removals[name] = removed_at
            return
        if not removed_at:
            self.in_use.add(name)
        if setting is not None:
            self.by_type[type(setting)][name] = setting
            for folder in _folders_of(name, setting):
                self.by_folder.setdefault(folder, {})[name] = setting
        if isinstance(setting, HostCertificate) and setting.for_domain:
            self.domain_of[name] = DOMAINS + setting.host
        elif isinstance(setting, AccessKey):
            self.keys[setting.name] = setting

    def remove(self, name: str) -> None:
        self.in_use.discard(name)
        self.removals.pop(name, None)
        self.domain_of.pop(name, None)
        self.keys.pop(name.removeprefix(KEYS), None)
        record_type = record_kind(name).record_type
        setting = self.by_type[record_type].pop(name, None) if record_type else None
        for folder in _folders_of(name, setting) if setting else ():
            del self.by_folder[folder][name]
            if not self.by_folder[folder]:
                del self.by_folder[folder]

    @property
    def excess_removals(self) -> int:
        """The number of removals that are due to be forgotten."""
        return max(0, len(self.removals) - REMOVALS_KEPT)

    def count(self) -> int:
        """Return the number of records that count towards the cluster's limit."""
        unused_certificates = sum(map(self.removals.__contains__, self.domain_of.values()))
        return len(self.in_use) - unused_certificates + self.excess_removals


def charged_folder(name: str) -> str | None:
    """Return the top-level folder whose quota a page counts towards: ROOT for a top-level file, or None."""
    return _charged_folder(name, kind_of(name))


def _charged_folder(name: str, kind: Kind) -> str | None:
    if kind is Kind.UPLOAD:
        is_part = name.startswith(MULTIPART_PARTS)
        return name.removeprefix(MULTIPART_PARTS).partition("/")[0] if is_part else None
    # A site's state counts towards no quota, so that a full bucket can still be rolled back.
    return folder_of(name) if kind.is_charged and not name.endswith(SITE_STATE) else None


class Settings:
    """The configuration records, decoded. Their number has a limit, so they stay in memory."""

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.buckets: dict[str, Bucket] = {}
        self.buckets_with_quota: set[str] = set()
        self.checksum = 0
        """The checksum of all configuration records, by which gateways notice a change."""
        self.versions: dict[str, int] = {}
        self._changes: deque[tuple[str, int]] = deque(maxlen=LIST_MAX_ENTRIES)
        """The pages that were last added or removed, each with the checksum before that change."""
        self.protecting: dict[str, int] = {}
        """The versions of the readable records for which `protects_pages` is true, by page name."""
        self.config = ConfigIndex()
        self.withheld: dict[str, tuple[str, ...]] = {}
        """The prefixes of each required record that this release cannot read, by page name."""
        self.tracked: dict[str, HistoryPolicy] = {}
        """The policies of the buckets, including `/`, whose own settings use history or lifecycle rules."""
        self._policies: dict[str, HistoryPolicy] = {}
        """A cache of the policies that apply to buckets, which may depend on the settings of `/`."""
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        self._changes.append((record.name, self.checksum))
        self.checksum ^= checksum_of(record.name, record.version)
        self.versions[record.name] = record.version
        self.config.add(record.name, setting := setting_of(record))
        if setting is not None and protects_pages(record.name):
            self.protecting[record.name] = record.version
        if setting is None and (prefixes := required_prefixes(record.extra)):
            self.withheld[record.name] = prefixes
        if isinstance(bucket := setting, Bucket):
            self.buckets[bucket.name] = bucket
            self._policies.clear()
            if bucket.quota_bytes:
                self.buckets_with_quota.add(bucket.name)
            if bucket.uses_history:
                self.tracked[bucket.name] = history_of({bucket.name: bucket}, bucket.name)

    def remove(self, name: str, version: int) -> None:
        self._changes.append((name, self.checksum))
        self.checksum ^= checksum_of(name, version)
        del self.versions[name]
        self.protecting.pop(name, None)
        self.config.remove(name)
        self.withheld.pop(name, None)
        if (bucket := bucket_named_by(name)) is not None:
            del self.buckets[bucket]
            self.buckets_with_quota.discard(bucket)
            self._policies.clear()
            self.tracked.pop(bucket, None)

    def changed_since(self, checksum: int) -> set[str] | None:
        """Return the pages changed since the configuration had this checksum, or None if that is unknown."""
        names: set[str] = set()
        if checksum == self.checksum:
            return names
        for name, before in reversed(self._changes):
            names.add(name)
            if before == checksum:
                return names
        return None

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


class FolderTotals(Struct, array_like=True):
    """A top-level folder's usage, the number of entries in its history, and how many of those S3 lists."""

    usage: FolderUsage = field(default_factory=FolderUsage)
    past: int = 0
    listed: int = 0
    release_bytes: int = 0


_decode_folder = msgspec.msgpack.Decoder(FolderTotals).decode


class DiskTenants(Settings):
    """The settings and sizes of all top-level folders. The catalog reports each entry that comes or goes."""

    def __init__(self, tables: Tables, totals: Totals, records: Iterable[Record]) -> None:
        super().__init__(records)
        self._tables = tables
        self._totals = totals
        self.folders: CounterRows[str, FolderTotals] = CounterRows(
            tables, lambda folder: FOLDERS + folder.encode(), _decode_folder, FolderTotals
        )

    def usage_of(self, folder: str) -> FolderUsage:
        """Return a copy of a top-level folder's counters."""
        counted = self.folders[folder]
        return replace(counted.usage, release_bytes=counted.release_bytes)

    def space_of(self, folder: str) -> SpaceUse:
        return space_of(folder, self.usage_of(folder), self.policy_of(folder).keeps_versions)

    def is_empty(self, folder: str) -> bool:
        return self.folders[folder].usage == FolderUsage()

    def own_kept_bytes(self, folder: str) -> int:
        """Return the size of a folder's history, without what a removed bucket of its name left."""
        usage = self.folders[folder].usage
        return usage.kept_bytes - usage.inherited_bytes

    def has_history(self, name: str) -> bool:
        """Return True if any page in the top-level folder of `name` has an entry in the history."""
        return self.folders[folder_of(name)].past > 0

    def count_current(self, name: str, entry: Entry, count: int) -> None:
        """Add a current version to the counters, or subtract it if `count` is -1."""
        totals, size_bytes = self._totals, count * entry.size
        totals.pages += count
        totals.size_bytes += size_bytes
        if (kind := kind_of(name)).is_counted:
            totals.files += count
            totals.file_bytes += size_bytes
        if (folder := _charged_folder(name, kind)) is None:
            return
        counted = self.folders.edit(folder)
        if kind is Kind.UPLOAD:
            counted.usage.parts_bytes += size_bytes
            totals.parts_bytes += size_bytes
            return
        counted.usage.size_bytes += size_bytes
        counted.usage.pages += count
        if kind is Kind.RELEASE:
            counted.release_bytes += size_bytes
            totals.release_bytes += size_bytes

    def count_past(self, folder: str, key: bytes, entry: Entry, count: int) -> None:
        """Add the entry with this key in HISTORY to the counters, or subtract it if `count` is -1."""
        totals, revision, size_bytes = self._totals, entry.revision, count * entry.size
        counted = self.folders.edit(folder)
        counted.past += count
        counted.listed += count * revision.is_listed
        if revision.is_marker:
            return
        for each in (totals, counted.usage):
            each.kept_versions += count
            each.kept_bytes += size_bytes
        if entry.version <= totals.inherited.get(folder, 0) or key > totals.recounts.get(folder, key):
            counted.usage.inherited_versions += count
            counted.usage.inherited_bytes += size_bytes

    def check_identity(self, folder: str) -> None:
        """Start to count a bucket's inherited versions again if it has a new identity.

        A version counts as inherited until it has been examined, which is exact for a new bucket.
        """
        totals, bucket = self._totals, self.buckets.get(folder)
        version = bucket.identity.inherited_version if bucket else 0
        if version == totals.inherited.get(folder, 0):
            return
        usage = self.folders.edit(folder).usage
        if version:
            usage.inherited_versions, usage.inherited_bytes = usage.kept_versions, usage.kept_bytes
            totals.inherited[folder], totals.recounts[folder] = version, HISTORY + f"/{folder}/".encode()
            self.recount(folder)
        else:
            usage.inherited_versions = usage.inherited_bytes = 0
            del totals.inherited[folder]
            totals.recounts.pop(folder, None)

    def recount(self, folder: str) -> None:
        """Do one step of a count that `check_identity` has started."""
        totals, end = self._totals, end_of(HISTORY + f"/{folder}/".encode())
        rows = self._tables.read(totals.recounts.pop(folder) + b"\0", end, _RECOUNT_ROWS)
        usage = self.folders.edit(folder).usage
        for entry in (decode_entry(raw) for _, raw in rows):
            if entry.version > totals.inherited[folder] and not entry.revision.is_marker:
                usage.inherited_versions -= 1
                usage.inherited_bytes -= entry.size
        if len(rows) == _RECOUNT_ROWS:
            totals.recounts[folder] = rows[-1][0]
