"""What the manifest of a backup says, in every format: a header, one entry per version, and a footer."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from dws.protocol.extras import pack_extra
from dws.protocol.messages import ObjectLock, Record
from dws.protocol.names import CONFIG_PREFIX, DATA, parse_version
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import password_infos, protected_prefixes
from dws.tenancy.records.registry import record_kind

#: The kinds that are backed up as ordinary pages. The configuration and the logs have steps of their own.
CONTENT_KINDS: Final = frozenset(kind for kind in DATA if kind.is_backed_up)


def is_tied_to_cluster(name: str) -> bool:
    """Return True for the configuration that would be wrong in any other cluster, and is never restored."""
    return not record_kind(name).is_backed_up


class BackupHeader(Struct):
    """The first line of a backup manifest: the format version, and the cluster id in hex."""

    dws_backup: int
    cluster: str


class BackupLock(Struct, omit_defaults=True):
    """The Object Lock of a version. Unlike an ObjectLock, it is written with its field names."""

    mode: str = ""
    retain_until: float = 0.0
    legal_hold: bool = False

    @property
    def object_lock(self) -> ObjectLock:
        return ObjectLock(self.mode, self.retain_until, self.legal_hold)


class BackupEntry(Struct, omit_defaults=True, gc=False):
    """One version of a page in a backup manifest. `version` is formatted as in `dws stat`. `copies` is the
    requested replica count (0: the cluster default). `expires` is a Unix time (0: never). `former_id` is the
    version's S3 id if that differs from `version`."""

    name: str
    version: str
    size: int
    digest: str
    content_type: str
    modified: float
    copies: int
    expires: int = 0
    extra: dict[str, str] = {}
    lock: BackupLock | None = None
    is_current: bool = True
    former_id: str = ""

    @property
    def version_id(self) -> str:
        return self.former_id or self.version

    def has_expired(self, now: float) -> bool:
        return 0 < self.expires <= now


class Position(Struct, frozen=True):
    """A point in a cluster's life: the number of its marks, the last mark, and its catalog's counters.

    `dws.backup.ancestry` explains marks.
    """

    marks: int
    mark: str
    epoch: int
    run_id: str
    decision: int


class Takeover(Struct, frozen=True):
    """A change of the cluster that writes to a target: the last backup before it, and its Unix time."""

    after: str
    at: float


class Dispute(Struct, frozen=True):
    """A note that a cluster with so many unsaved `pages` was not allowed to continue after `backup`."""

    backup: str
    at: float
    host: str
    pages: int


class SharedSettings(Struct, frozen=True):
    """The fields of the hosts' roster that a recovery needs. Unlike the others, they hold no secret."""

    settings: dict[str, str] = {}
    wanted_copies: int = 0


class BackupFooter(Struct):
    """The last line of a backup manifest: the number and size of its current pages, and what else it has.

    Attributes:
        one_moment: True if the backup is a consistent snapshot of the cluster.
        history: True if the backup includes the older versions in buckets with S3 versioning.
        locked_versions: The number of older versions that it has. Without `history`, all were locked.
        omitted_versions: The number of the cluster's other older versions, or None if it was not recorded.
        unreadable: The number of listed versions whose content the cluster could not provide.
        private: The prefixes of the balancer's `private` setting, and then those with site passwords, which
            an older version of the restore must not publish.
        position: The state of the cluster at the end of the backup, or None before dws 0.6.0.
        takeover: The target's latest takeover, if it has had one.
        made_at: The Unix time of the backup if its name shows a time in the future, or else 0.
        shared: The hosts' settings, unless the cluster has no roster, or the backup's client cannot read it.
    """

    pages: int
    bytes: int
    one_moment: bool
    history: bool = False
    locked_versions: int = 0
    locked_bytes: int = 0
    omitted_versions: int | None = None
    omitted_bytes: int | None = None
    unreadable: int = 0
    private: tuple[str, ...] = ()
    position: Position | None = None
    takeover: Takeover | None = None
    made_at: int = 0
    shared: SharedSettings | None = None

    def count(self, entry: BackupEntry) -> None:
        if entry.is_current:
            self.pages += 1
            self.bytes += entry.size
        else:
            self.locked_versions += 1
            self.locked_bytes += entry.size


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
