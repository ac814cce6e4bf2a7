"""Keeps closed what a rebuilt or recovered catalog may have opened, unlocked or revived.

The disks have no trace of a removal, an undo or a lock. Every folder is therefore *unconfirmed* until an
admin has checked it: the gateways do not serve it, and only an admin's purge deletes its versions.

The whole cluster is also read-only while the catalog lacks the current record of a bucket or a site password.
The *stamp* of these records is the sum of their versions, so every change raises it. A web server stores
the stamp when it registers, even if it cannot get the records. A rebuild that finds a lower sum than a server
remembers has missed a record. It cannot tell whose, so every folder may be private or locked.
"""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from dws.catalog.catalog import Catalog
from dws.catalog.layout import FOLDERS
from dws.catalog.rebuild_state import state_after
from dws.catalog.tables import scan
from dws.errors import Refused
from dws.protocol.extras import is_extra, unpack_extra
from dws.protocol.limits import PRIVATE_MAX
from dws.protocol.messages import Action, ConfirmFolder, Erase, Error, PutPage, Remove, Reserve, Revise
from dws.protocol.names import SYSTEM, kind_of
from dws.stores.interface import Decision, RebuildState
from dws.tenancy.config import DEFAULTS, UNCONFIRMED
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT, bucket_in, bucket_named_by, bucket_page, bucket_prefix

CLOSED: Final = (
    "all files are private and read-only, because the catalog was rebuilt without the current settings of"
    " some buckets or passwords. Start the missing web servers. If they are gone for good, bring back these"
    " settings with `dws restore DIR /_dws/config`, or with `dws bucket set NAME --private` and"
    " `dws password set`. Then decide for all other folders with `dws bucket set / --private` or `--public`"
)
_STAMP_BYTES: Final = 16
_WRITES: Final = (Reserve, Remove, Revise, Erase, ConfirmFolder)


def stamp_of(versions: Iterable[int]) -> bytes:
    """Return the stamp of the records with these versions. Stamps compare like their sums."""
    return total.to_bytes(_STAMP_BYTES) if (total := sum(versions)) else b""


def unconfirmed_text(prefixes: Sequence[str]) -> str:
    """Return why these folders are closed, and then the remedy."""
    names = "all" if ROOT in prefixes else f"{', '.join(prefixes):.300}"
    return (
        f"folders are closed ({names}), because a recovery of the catalog may have brought back removed files"
        " and revoked keys, or lost locks and passwords. Check each folder on a host, and open it with"
        " `dws bucket confirm NAME`, or open all with `dws bucket confirm /`"
    )


class Closure:
    """Knows whether the cluster is closed, and what it refuses. `state` is None unless it was rebuilt."""

    def __init__(self, catalog: Catalog, state: RebuildState | None, private_setting: Sequence[str]) -> None:
        self._catalog = catalog
        self._private_setting = private_setting
        self.state = state

    @property
    def is_closed(self) -> bool:
        return self.state is not None and bool(self.state.awaited_stamp)

    @property
    def unconfirmed(self) -> tuple[str, ...]:
        """The prefixes of the unconfirmed folders, or `/` if the gateways cannot be told them one by one."""
        prefixes = self.state.unconfirmed if self.state else ()
        return prefixes if self._can_list(prefixes) else (ROOT,)

    @property
    def reason(self) -> str:
        """Why anything is closed, or ""."""
        return CLOSED if self.is_closed else unconfirmed_text(self.unconfirmed) if self.unconfirmed else ""

    @property
    def private(self) -> list[str]:
        """The prefixes that no gateway may serve without a credential."""
        if self.is_closed or ROOT in self.unconfirmed:
            return [UNCONFIRMED, ROOT]
        return [*self._private_setting, *([UNCONFIRMED, *self.unconfirmed] if self.unconfirmed else ())]

    @property
    def is_waived(self) -> bool:
        """True if an admin has set the visibility of `/` since the rebuild, and so has given up waiting."""
        if self.state is None or self._catalog.tenants.buckets.get(ROOT, DEFAULTS).public is None:
            return False
        return self._catalog.pages[bucket_page(ROOT)].version >= self.state.first_version

    def needs_new_version(self, name: str) -> bool:
        """Return True if a page must be stored even if it is unchanged, because that opens the cluster."""
        return self.is_closed and name == bucket_page(ROOT)

    def note(self, decision: Decision) -> bool:
        """Take account of a catalog update that is being written. Return True if `private` may change."""
        if self.state is not None:
            self.state = state_after(self.state, decision)
        return decision.reopens or decision.unconfirmed is not None

    def close_folders(self, adoption: Decision) -> None:
        """Make an update close the folders to which it adds versions from before the recovery."""
        names = (it.name for it in (*adoption.puts, *adoption.adopted) if kind_of(it.name).has_history)
        if prefixes := {bucket_prefix(folder_of(name)) for name in names}:
            closed = sorted(prefixes.union(self.unconfirmed))
            adoption.unconfirmed = closed if self._can_list(closed) else [ROOT]

    def confirmation(self, prefix: str) -> Decision | Error:
        """Return the update that opens a top-level folder, or with `/` all folders."""
        closed = self._all_folders() if ROOT in self.unconfirmed else self.unconfirmed
        remaining = [it for it in closed if prefix not in (it, ROOT)]
        if not self._can_list(remaining):
            text = "this cluster has top-level files, or too many folders to open them one by one"
            return Error(Refused.code, f"{text}; check all folders, and run `dws bucket confirm /`")
        return Decision(0, bytes(16), 0, [], [], 0.0, unconfirmed=remaining)

    def _all_folders(self) -> tuple[str, ...]:
        """Return the prefixes of the buckets and of the folders with content, or more than can be listed."""
        tenants = self._catalog.tenants
        tenants.folders.flush()
        stored = (key[1:].decode() for key, _ in islice(scan(self._catalog.tables, FOLDERS), PRIVATE_MAX + 1))
        buckets = (it.name for it in tenants.buckets.values() if it.name != ROOT and not it.removed_at)
        return tuple(sorted(map(bucket_prefix, {*stored, *buckets})))

    def _can_list(self, prefixes: Sequence[str]) -> bool:
        room = max(0, PRIVATE_MAX - len(self._private_setting) - 1)
        return ROOT not in prefixes and len(prefixes) <= room

    def stamp(self) -> bytes:
        """Return the stamp for the web servers to store."""
        versions = self._catalog.tenants.protecting.values()
        if self.state is not None and self.is_closed:
            # Another rebuild must miss the same records.
            newer = [version for version in versions if version >= self.state.first_version]
            return stamp_of([int.from_bytes(self.state.awaited_stamp), *newer])
        return stamp_of(versions)

    def refusal(self, request: object) -> Error | None:
        """Return an error if a request changes something that is closed."""
        if self.state is None or not isinstance(request, _WRITES):
            return None
        if not self.is_closed:
            return self._deletion_refusal(request) if isinstance(request, Revise) else None
        if isinstance(request, Reserve) and all(_is_allowed(page, self.state) for page in request.pages):
            return None
        return Error(Refused.code, CLOSED)

    def _deletion_refusal(self, request: Revise) -> Error | None:
        for step in (it for it in request.steps if it.name.startswith(self.unconfirmed)):
            if step.action is Action.DELETE:
                return Error(Refused.code, f"cannot delete a version: {self.reason}")
            # Only admins may purge, and they must be able to do so before a folder opens.
            has_locks = self._catalog.tenants.policy_of_page(step.name).object_lock is not None
            if step.action is Action.PURGE and has_locks and not request.bypass_governance:
                return Error(Refused.code, f"cannot purge without --bypass-governance: {self.reason}")
        return None


def _is_allowed(page: PutPage, state: RebuildState) -> bool:
    if (name := bucket_named_by(page.name)) is None or not is_extra(page.packed_extra):
        return kind_of(page.name) in SYSTEM
    # Many S3 clients create their bucket at each start. That record would hide the missing, private one.
    bucket = bucket_in(name, unpack_extra(page.packed_extra))
    return bucket.public is not None or bucket.created_at < state.at
