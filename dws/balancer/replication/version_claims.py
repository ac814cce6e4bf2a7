"""Claims, by which a running backup keeps the versions of its snapshot from being deleted as garbage.

A claim delays no write, and is not saved. Instead, a new leader deletes nothing until every earlier claim has
been renewed or has expired. An erasure ignores claims, and so does a server that needs the space.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from dws.balancer.members.load import LoadTracker
from dws.balancer.members.server import Server
from dws.catalog.catalog import Catalog
from dws.catalog.inventory import Stray
from dws.errors import TryAgain
from dws.protocol.capacity import Capacity
from dws.protocol.messages import ClaimVersions, Error
from dws.protocol.namespace import Kind, kind_of

CLAIMS_MAX: Final = 32
#: A claim outlasts its last renewal by `garbage_s`, but at least by this time.
LIFETIME_MIN_S: Final = 5.0
_TOO_MANY: Final = Error(TryAgain.code, f"too many backups are running (limit: {CLAIMS_MAX})", 1.0)


class _Claim(NamedTuple):
    request: ClaimVersions
    since: float
    until: float

    def covers(self, stray: Stray) -> bool:
        (name, version), newest = stray.copy, self.request.newest_version
        if stray.found_at < self.since or (newest is not None and version > newest):
            return False
        # A backup reads internal pages out of order.
        return name >= self.request.read_before or kind_of(name) is not Kind.FILE


class VersionClaims:
    """The claims of running backups. `refused_bytes` returns the size of an upload that lacks space, or 0."""

    def __init__(
        self, catalog: Catalog, loads: LoadTracker, refused_bytes: Callable[[float], int], garbage_s: float,
        epoch: int, now: float,
    ) -> None:  # fmt: skip
        self._catalog = catalog
        self._loads = loads
        self._refused_bytes = refused_bytes
        self._lifetime_s = max(garbage_s, LIFETIME_MIN_S)
        self._renewals_due_at = now + self._lifetime_s if epoch > 1 else now
        self._claims: dict[bytes, _Claim] = {}

    def asked(self, request: ClaimVersions, now: float) -> Error | None:
        """Take, renew or release a claim. Return an error if it is refused."""
        self._expire(now)
        known = self._claims.pop(request.claim, None)
        if request.newest_version == 0:
            return None
        if len(self._claims) == CLAIMS_MAX:
            return _TOO_MANY
        since = known.since if known else -inf if request.is_renewal else now
        self._claims[request.claim] = _Claim(request, since, now + self._lifetime_s)
        return None

    def renew_all(self, now: float) -> None:
        """Extend all claims, because this balancer cannot accept their renewals at the moment."""
        self._claims = {key: it._replace(until=now + self._lifetime_s) for key, it in self._claims.items()}

    def unclaimed(self, server: Server, strays: list[Stray], now: float) -> list[Stray]:
        """Return those of a server's strays that need not stay for a backup."""
        self._expire(now)
        if not strays or now < self._renewals_due_at:
            return []
        if not self._claims or self._needs_space(server, now):
            return strays
        return [stray for stray in strays if not any(it.covers(stray) for it in self._claims.values())]

    def _expire(self, now: float) -> None:
        self._claims = {key: claim for key, claim in self._claims.items() if now < claim.until}

    def _needs_space(self, server: Server, now: float) -> bool:
        """Return True if a server's garbage stops uploads, or soon will. It has the same limit as history."""
        space, groups = self._loads.space(server.number, with_pending=False), self._catalog.groups.items()
        replica_bytes = sum(group.size_bytes for key, group in groups if server.number in key.holders)
        garbage_bytes = space.stored_bytes - replica_bytes
        # Only the server itself refuses an upload whose size is not known in advance.
        beat = self._loads.servers[server.number].beat
        refused_sizes = self._refused_bytes(now), beat.refused_bytes if beat else 0
        return (
            server.disk_full
            or space.free_bytes < Capacity([space], 1).left_to_others_bytes(garbage_bytes)
            or any(space.free_bytes < it <= space.free_bytes + garbage_bytes for it in refused_sizes)
        )
