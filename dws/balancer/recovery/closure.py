"""Keeps a cluster closed while its rebuilt catalog lacks the current record of a bucket or a site password.

The *stamp* of these records is the sum of their versions, so every change raises it. A web server stores
the stamp when it registers, even if it cannot get the records. A rebuild that finds a lower sum than a server
remembers has missed a record. It cannot tell whose, so every folder may be private or locked.
"""

from collections.abc import Iterable
from typing import Final

from dws.catalog.catalog import Catalog
from dws.catalog.rebuild_state import state_after
from dws.errors import Refused
from dws.protocol.extras import is_extra, unpack_extra
from dws.protocol.messages import Erase, Error, PutPage, Remove, Reserve, Revise
from dws.protocol.namespace import SYSTEM, kind_of
from dws.stores.interface import Decision, RebuildState
from dws.tenancy.config import DEFAULTS
from dws.tenancy.records import ROOT, bucket_in, bucket_named_by, bucket_page

CLOSED: Final = (
    "all pages are private and read-only, because the catalog was rebuilt without the current settings of"
    " some buckets or passwords. Start the missing web servers. If they are gone for good, bring back these"
    " settings with `dws restore DIR /_dws/config`, or with `dws bucket set NAME --private` and"
    " `dws password set`. Then decide for all other folders with `dws bucket set / --private` or `--public`"
)
_STAMP_BYTES: Final = 16
_WRITES: Final = (Reserve, Remove, Revise, Erase)


def stamp_of(versions: Iterable[int]) -> bytes:
    """Return the stamp of the records with these versions. Stamps compare like their sums."""
    return total.to_bytes(_STAMP_BYTES) if (total := sum(versions)) else b""


class Closure:
    """Knows whether the cluster is closed, and what it refuses. `state` is None unless it was rebuilt."""

    def __init__(self, catalog: Catalog, state: RebuildState | None) -> None:
        self._catalog = catalog
        self.state = state
        self._stamp: tuple[int, bytes] | None = None
        """The configuration's checksum, and the stamp that was computed for it."""

    @property
    def is_closed(self) -> bool:
        return self.state is not None and bool(self.state.awaited_stamp)

    @property
    def is_waived(self) -> bool:
        """True if an admin has set the visibility of `/` since the rebuild, and so has given up waiting."""
        if self.state is None or self._catalog.tenants.buckets.get(ROOT, DEFAULTS).public is None:
            return False
        return self._catalog.pages[bucket_page(ROOT)].version >= self.state.first_version

    def needs_new_version(self, name: str) -> bool:
        """Return True if a page must be stored even if it is unchanged, because that opens the cluster."""
        return self.is_closed and name == bucket_page(ROOT)

    def note(self, decision: Decision) -> None:
        """Take account of a catalog update that is being written."""
        if self.state is not None:
            self.state = state_after(self.state, decision)

    def stamp(self) -> bytes:
        """Return the stamp for the web servers to store."""
        tenants = self._catalog.tenants
        versions = (self._catalog.pages[page].version for page in tenants.protecting_pages())
        if self.state is not None and self.is_closed:
            # Another rebuild must miss the same records.
            newer = [version for version in versions if version >= self.state.first_version]
            return stamp_of([int.from_bytes(self.state.awaited_stamp), *newer])
        if self._stamp is None or self._stamp[0] != tenants.checksum:
            self._stamp = tenants.checksum, stamp_of(versions)
        return self._stamp[1]

    def refusal(self, request: object) -> Error | None:
        """Return an error if the cluster is closed, and the request changes more than its configuration."""
        if self.state is None or not self.is_closed or not isinstance(request, _WRITES):
            return None
        if isinstance(request, Reserve) and all(_is_allowed(page, self.state) for page in request.pages):
            return None
        return Error(Refused.code, CLOSED)


def _is_allowed(page: PutPage, state: RebuildState) -> bool:
    if (name := bucket_named_by(page.name)) is None or not is_extra(page.packed_extra):
        return kind_of(page.name) in SYSTEM
    # Many S3 clients create their bucket at each start. That record would hide the missing, private one.
    bucket = bucket_in(name, unpack_extra(page.packed_extra))
    return bucket.public is not None or bucket.created_at < state.at
