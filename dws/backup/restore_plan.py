"""What a restore is asked to do, and what it does with each page of a backup."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import cache, cached_property
from typing import Final

from msgspec import Struct

from dws.auth.keys import ClientKey
from dws.backup.base.interface import BackupReader, Reporter
from dws.backup.base.manifest import BackupEntry
from dws.protocol.limits import REBUILD_EPOCH_STEP
from dws.protocol.messages import ABSENT, DEAD, ClusterStatus
from dws.protocol.names import is_below
from dws.protocol.releases import SiteState
from dws.protocol.roles import WRITE
from dws.sdk.client import Client

#: The user of the passwords that hide public pages while their older versions are restored.
HIDING_USER: Final = "dws-restore"


class Outcome(StrEnum):
    """What a restore does with a page. The values appear in the output of `dws restore`."""

    STORE = "store"
    SAME = "same"
    DIFFERS = "differs"
    DAMAGED = "damaged"
    EXPIRED = "expired"
    #: The page gets back an expiry that a rebuild lost and that has passed, so the balancer removes the page.
    EXPIRE = "expire"
    #: The cluster's own bucket, access key or domain takes precedence over the one in the backup.
    KEPT = "kept"
    #: The client's key, or the cluster's release, does not allow storing this configuration or audit record.
    REFUSED = "refused"
    #: The page or version was private in the backup, and would be public in the cluster.
    WITHHELD = "withheld"
    #: The cluster has this version, which gets its lock from the backup.
    LOCK = "lock"
    #: The cluster has this version with a weaker lock than the backup, and keeps that lock.
    WEAKER = "weaker"
    #: The version is locked in the backup, and its bucket in the cluster has no Object Lock or limits it.
    UNLOCKABLE = "unlockable"
    #: The version is an older one, and its bucket in the cluster has no S3 versioning.
    UNVERSIONED = "unversioned"
    #: The page had been removed at the time of the backup, and a rebuild brought its locked version back.
    REMOVE = "remove"
    #: The page, access key or domain belongs to another bucket than the cluster's bucket of that name.
    FOREIGN = "foreign"


#: The outcomes that make a restore incomplete.
LEFT_OUT: Final = {
    Outcome.DIFFERS, Outcome.DAMAGED, Outcome.REFUSED, Outcome.WITHHELD, Outcome.WEAKER, Outcome.UNLOCKABLE,
    Outcome.UNVERSIONED, Outcome.FOREIGN,
}  # fmt: skip


@dataclass(frozen=True)
class RestoreJob:
    """A backup, the cluster that it is restored into, and the options of `dws restore`."""

    client: Client
    archive: BackupReader
    backup: str
    reporter: Reporter
    prefixes: tuple[str, ...] = ()
    overwrite: bool = False
    permanent: bool = False
    allow_public: bool = False
    dry_run: bool = False
    key: ClientKey | None = None
    timeout_s: float | None = None
    merged_buckets: tuple[str, ...] = ()
    #: The arguments with which `dws restore` continues it, if that command can.
    arguments: tuple[str, ...] = ()
    #: False during a recovery, whose host has no visitors until the restore is complete.
    is_serving: bool = True

    def is_wanted(self, name: str) -> bool:
        """Return True if `name` is one of the prefixes or is under one, or if there are no prefixes."""
        return not self.prefixes or bool(self.prefix_of(name))

    def prefix_of(self, name: str) -> str:
        """Return the first of the prefixes that covers a name, or ""."""
        return next((it for it in self.prefixes if is_below(name, it.rstrip("/") + "/")), "")

    def overlaps(self, folder: str) -> bool:
        return self.is_wanted(folder) or any(is_below(it, folder) for it in self.prefixes)

    @cached_property
    def warn_once(self) -> Callable[[str], None]:
        return cache(self.reporter.warn)

    @property
    def is_admin(self) -> bool:
        return not (self.key and self.key.role == WRITE)

    @cached_property
    def status(self) -> ClusterStatus:
        return self.client.status()

    @cached_property
    def public_key(self) -> str:
        """The cluster's public key, or "" if it has no keys."""
        return (self.client.internal.cluster_public_key() or b"").decode()

    @cached_property
    def copies_max(self) -> int:
        """The most copies that a restored page gets: one on each usable server, or the cluster's default."""
        usable = sum(server.state != DEAD and not server.draining for server in self.status.servers)
        return max(usable, self.status.copies)

    @property
    def rebuild_epoch(self) -> int:
        """The epoch (count of balancer starts) to which the last rebuild of the catalog jumped, or 0.
        A page whose version contains a lower epoch was written before that rebuild."""
        return self.status.epoch // REBUILD_EPOCH_STEP * REBUILD_EPOCH_STEP


class PlannedRestore(Struct):
    """A page in the backup, and the action that the restore takes for it.

    Attributes:
        version: The version that the page must have in the cluster to be replaced.
        state: Only for a page that holds a site's release list: the list to store instead of the backup's.
        has_other_settings: The cluster has the same content with another expiry, copy count, type or tags.
        is_corrected: The backup has wrong S3 checksums, so the version is stored with computed ones.
    """

    entry: BackupEntry
    action: Outcome
    version: int = ABSENT
    state: SiteState | None = None
    has_other_settings: bool = False
    is_corrected: bool = False
