"""What `dws restore` does with each page of a backup. The actions appear in its output."""

from msgspec import Struct

from dws.backup.archive import BackupEntry
from dws.cli import output
from dws.protocol.messages import ABSENT
from dws.protocol.releases import SiteState

STORE, SAME, DIFFERS, DAMAGED, EXPIRED = "store", "same", "differs", "damaged", "expired"
#: The page gets back an expiry that a rebuild lost and that has passed, so the balancer removes the page.
EXPIRE = "expire"
#: The cluster's own bucket, access key or domain takes precedence over the one in the backup.
KEPT = "kept"
#: The client's key, or the cluster's release, does not allow storing this configuration or audit record.
REFUSED = "refused"
#: The page was private in the backup, and would be public in the cluster.
WITHHELD = "withheld"
#: The cluster has this version, which gets its lock from the backup.
LOCK = "lock"
#: The cluster has this version with a weaker lock than the backup, and keeps that lock.
WEAKER = "weaker"
#: The version is locked in the backup, and its bucket has no Object Lock in the cluster.
UNLOCKABLE = "unlockable"
#: The page had been removed at the time of the backup, and a rebuild brought its locked version back.
REMOVE = "remove"


class WarnOnce:
    """Prints each different warning once."""

    def __init__(self) -> None:
        self._printed: set[str] = set()

    def __call__(self, text: str) -> None:
        if text not in self._printed:
            self._printed.add(text)
            output.warn(output.printable(text))


class PlannedRestore(Struct):
    """A page in the backup, and the action that the restore takes for it.

    Attributes:
        version: The version that the page must have in the cluster to be replaced.
        state: Only for a page that holds a site's release list: the list to store instead of the backup's.
        has_other_settings: The cluster has the same content with another expiry, copy count, type or tags.
    """

    entry: BackupEntry
    action: str
    version: int = ABSENT
    state: SiteState | None = None
    has_other_settings: bool = False
