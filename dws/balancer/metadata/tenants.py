"""The catalog's index of buckets: their settings, and how much each top-level folder stores."""

from typing import Final

from dws.messages import FolderUsage, Record
from dws.names import CONFIG_PREFIX, RELEASES_FOLDER, RESERVED_PREFIX
from dws.releases import LOCKS, state_name
from dws.temporary_pages import MULTIPART_PARTS
from dws.tenancy.records import ROOT, Bucket, bucket_named_by, checksum_of, setting_of

#: A site's small control pages count towards no quota, so that a full bucket can still be rolled back.
_CONTROL_PAGES: Final = (*LOCKS, state_name(""))


def charged_folder(name: str) -> str | None:
    """Return the top-level folder whose quota a page counts towards: ROOT for a top-level file, or None."""
    if name.startswith(RESERVED_PREFIX):
        is_part = name.startswith(MULTIPART_PARTS)
        return name.removeprefix(MULTIPART_PARTS).partition("/")[0] if is_part else None
    if name.endswith(_CONTROL_PAGES):
        return None
    end = name.find("/", 1)
    return ROOT if end < 0 or name.startswith(RELEASES_FOLDER) else name[1:end]


class Tenants:
    """The settings and sizes of all top-level folders. The catalog reports each page that comes or goes."""

    def __init__(self) -> None:
        self.buckets: dict[str, Bucket] = {}
        self.usage: dict[str, FolderUsage] = {}
        self.checksum = 0
        """The checksum of all pages below CONFIG_PREFIX, by which gateways notice a change."""
        self.config_pages = 0

    def add(self, record: Record) -> None:
        self._count(record.name, record.size, 1)
        if record.name.startswith(CONFIG_PREFIX):
            self.checksum ^= checksum_of(record.name, record.version)
            self.config_pages += 1
            if isinstance(bucket := setting_of(record), Bucket):
                self.buckets[bucket.name] = bucket

    def remove(self, name: str, version: int, size_bytes: int) -> None:
        self._count(name, -size_bytes, -1)
        if name.startswith(CONFIG_PREFIX):
            self.checksum ^= checksum_of(name, version)
            self.config_pages -= 1
            if (bucket := bucket_named_by(name)) is not None:
                del self.buckets[bucket]

    def usage_of(self, folder: str) -> FolderUsage:
        """Return a copy of a top-level folder's counters."""
        usage = self.usage.get(folder) or FolderUsage()
        return FolderUsage(usage.size_bytes, usage.pages, usage.parts_bytes)

    def _count(self, name: str, size_bytes: int, pages: int) -> None:
        if (folder := charged_folder(name)) is None:
            return
        usage = self.usage.get(folder)
        if usage is None:
            usage = self.usage[folder] = FolderUsage()
        if name.startswith(RESERVED_PREFIX):
            usage.parts_bytes += size_bytes
        else:
            usage.size_bytes += size_bytes
            usage.pages += pages
        if not (usage.pages or usage.parts_bytes):
            del self.usage[folder]
