"""Reads a cluster's configuration from the manifest of its backup."""

from collections import Counter
from collections.abc import Iterable, Sequence

from dws.backup.base.manifest import BackupEntry
from dws.protocol.extras import pack_extra
from dws.protocol.messages import Record
from dws.protocol.names import CONFIG_PREFIX, parse_version
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import password_infos, protected_prefixes


def record_of(entry: BackupEntry) -> Record:
    """Return the part of a page's metadata from which its bucket, access key or domain is decoded."""
    return Record(
        entry.name, parse_version(entry.version), b"", entry.size, b"", b"", "", entry.modified, 0,
        packed_extra=pack_extra(entry.extra),
    )  # fmt: skip


def private_setting(private: Sequence[str], entries: Iterable[BackupEntry]) -> tuple[str, ...]:
    """Return the balancer's `private` setting, which is a manifest's `private` without the site passwords."""
    if not private:
        return ()
    config = ClusterConfig(record_of(it) for it in entries if it.name.startswith(CONFIG_PREFIX))
    return tuple(Counter(private) - Counter(protected_prefixes(password_infos(config))))
