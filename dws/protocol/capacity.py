"""The capacity calculation: how much fits on the web servers, and what may use their last free space.

Uploads may use all free space. Its last part, the *headroom*, is closed to repair and to buckets with a large
history, so that neither stops other uploads. The balancer enforces these rules, and the hosts' coordinator,
`dws host ls` and `dws doctor` predict their results from a status.

Control records are the small pages that revoke a key, close a bucket or roll back a site. They must be
writable in an emergency, so they need only one web server and may use its reserved space.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.protocol.limits import BATCH_MAX_BYTES, GIB, INLINE_MAX_BYTES, KIB
from dws.protocol.messages import ALIVE, CONTESTED, DEAD, JOINING, SUSPECT, ClusterStatus, ServerStatus
from dws.protocol.names import ACME_PREFIX, AUDIT_PREFIX, CONFIG_PREFIX, LOCKS
from dws.protocol.releases import state_name

#: A server is low on space below this fraction of its size, which is well before the headroom begins.
_LOW_SHARE: Final = 0.2
_HEADROOM_SHARE: Final = 0.1
#: On a large disk, more headroom than this is not worth leaving pages without their copies.
_HEADROOM_MAX_BYTES: Final = 20 * GIB
#: A server counts as full if its free space is below both this fraction of its size and one batch.
FREE_SHARE: Final = 0.05
#: Repair may use this fraction of the remaining headroom if that completes it, as for a few damaged pages.
_SMALL_REPAIR_SHARE: Final = 0.1

_FOLDERS: Final = (CONFIG_PREFIX, AUDIT_PREFIX, ACME_PREFIX)
_ENDINGS: Final = (*LOCKS, state_name(""))
#: An upper estimate of what a page adds to a store's log and index.
_RECORD_BYTES: Final = 4 * KIB


class Space(Struct, frozen=True):
    """The space of one web server. `free_bytes` excludes the `free_reserve`."""

    free_bytes: int
    stored_bytes: int

    @classmethod
    def of(cls, server: ServerStatus) -> "Space":
        return cls(0 if server.disk_full else server.bytes_free, server.bytes_stored)

    @property
    def size_bytes(self) -> int:
        return self.free_bytes + self.stored_bytes

    @property
    def headroom_bytes(self) -> int:
        return min(int(_HEADROOM_SHARE * self.size_bytes), _HEADROOM_MAX_BYTES)

    @property
    def spare_bytes(self) -> int:
        """The free space outside the headroom."""
        return max(0, self.free_bytes - self.headroom_bytes)

    @property
    def protected_bytes(self) -> int:
        """The free space that remains after a repair of any size."""
        left_bytes = self.free_bytes - self.spare_bytes
        return left_bytes - int(_SMALL_REPAIR_SHARE * left_bytes)

    @property
    def is_low(self) -> bool:
        return self.free_bytes <= _LOW_SHARE * self.size_bytes

    @property
    def is_full(self) -> bool:
        return self.free_bytes <= min(FREE_SHARE * self.size_bytes, BATCH_MAX_BYTES)

    def after(self, added_bytes: int) -> "Space":
        return Space(max(0, self.free_bytes - added_bytes), self.stored_bytes + added_bytes)

    def repair_room_bytes(self, missing_bytes: int) -> int:
        """Return how much repair may add to this server, while it has `missing_bytes` left to copy in all."""
        most_bytes = self.free_bytes - self.protected_bytes
        return most_bytes if missing_bytes <= most_bytes else self.spare_bytes


class Capacity(Struct, frozen=True):
    """The space of several web servers for pages with `copies` copies. All sizes count each page once."""

    spaces: list[Space]
    copies: int

    @classmethod
    def of(cls, servers: Iterable[ServerStatus], copies: int) -> "Capacity":
        """Return the capacity of those servers that run and are not being drained."""
        staying = (it for it in servers if it.state in (ALIVE, SUSPECT) and not it.draining)
        return cls([Space.of(it) for it in staying], copies)

    @property
    def is_full(self) -> bool:
        return sum(not it.is_full for it in self.spaces) < self.copies

    @property
    def largest_upload_bytes(self) -> int:
        free = sorted((it.free_bytes for it in self.spaces), reverse=True)
        return free[self.copies - 1] if len(free) >= self.copies else 0

    @property
    def free_bytes(self) -> int:
        return self._fit(it.free_bytes for it in self.spaces)

    @property
    def headroom_bytes(self) -> int:
        return self._fit(it.headroom_bytes for it in self.spaces)

    def left_to_others_bytes(self, kept_bytes: int) -> int:
        """Return the free space that a bucket with this much history must leave to other buckets.

        It grows with the history, so the largest history is refused first, and a purge ends the refusal.
        """
        return min(self.headroom_bytes, kept_bytes // 2)

    def shortfall_bytes(self, data_bytes: int) -> int:
        """Return how much of the cluster's data, at least, cannot get all its copies on these servers."""
        return max(0, data_bytes - self._fit(it.size_bytes - it.protected_bytes for it in self.spaces))

    def free_after_repair_bytes(self, data_bytes: int) -> int:
        """Estimate the space for uploads after repair has copied the cluster's data to these servers."""
        unused_bytes = min(self.free_bytes, self._fit(it.size_bytes for it in self.spaces) - data_bytes)
        return max(unused_bytes, self._fit(it.protected_bytes for it in self.spaces))

    def _fit(self, amounts: Iterable[int]) -> int:
        """Return how much data fits into these amounts of space, with each copy on a different server."""
        # However large the largest servers are, each takes only one copy. The others must take the rest.
        ordered = sorted(amounts, reverse=True)
        return min(sum(ordered[large:]) // (self.copies - large) for large in range(self.copies))


def data_bytes_of(status: ClusterStatus) -> int:
    """Return the size of all pages and kept versions. Those put with fewer copies than usual weigh less."""
    stored_bytes = sum(it.bytes_stored for it in status.servers if it.state != DEAD)
    missing_bytes = status.repair.missing_bytes * (status.copies - 1)
    return min(status.bytes_visible + status.kept_bytes, (stored_bytes + missing_bytes) // status.copies)


def lacks_space_for(copies: int, servers: Iterable[ServerStatus], status: ClusterStatus) -> bool:
    """Return True if these servers cannot hold that many copies of all data and still accept uploads."""
    capacity = Capacity.of(servers, copies)
    return capacity.is_full or capacity.shortfall_bytes(data_bytes_of(status)) > 0


def drain_obstacle(
    status: ClusterStatus, staying: list[ServerStatus], copies: int, *, fewer_copies: bool
) -> str:
    """Return why the `staying` servers could never take over all pages, with a remedy, or "" if they can.

    `copies` is the cluster's number of copies. With `fewer_copies`, a page that has its own number needs at
    most one copy on each of these servers.
    """
    count = len(Capacity.of(staying, copies).spaces)
    if count < copies:
        return ""  # the callers have refused this, unless a server is only syncing
    if (unmet := [it for it in status.own_copies if it.copies > count]) and not fewer_copies:
        names = ", ".join(name for it in unmet for name in it.names)
        return (
            f"some files or their older versions ({sum(it.pages for it in unmet):,}, such as {names}) were"
            f" stored with up to {max(it.copies for it in unmet)} copies, but only {count} of the live web"
            " servers would remain. First add a host, or accept fewer copies of them with --fewer-copies"
        )
    needs = [(min(it.copies, count), it.size_bytes) for it in status.own_copies]
    extra_bytes = sum((own - copies) * size_bytes for own, size_bytes in needs) // copies
    needs.append((copies, data_bytes_of(status) + max(0, extra_bytes)))
    if short_bytes := max(Capacity.of(staying, own).shortfall_bytes(size_bytes) for own, size_bytes in needs):
        return (
            f"the other web servers lack the space for {short_bytes:,} bytes of files, if uploads are to"
            " continue. First add a disk or a host, or remove files and purge their history"
        )
    return ""


def is_emptied(server: ServerStatus) -> bool:
    """Return True if a draining server has no pages left that the cluster needs.

    The server must have synced with the balancer first. Before that, `to_move == 0` only means "unknown".
    """
    compared = bool(server.incarnation) and server.state not in (JOINING, CONTESTED)
    return server.draining and compared and not server.to_move


def is_control_record(name: str, size_bytes: int) -> bool:
    """Return True for the configuration, its logs, and the state and locks of a site, if they are small."""
    return (name.startswith(_FOLDERS) or name.endswith(_ENDINGS)) and 0 <= size_bytes <= INLINE_MAX_BYTES


def reserve_cost(size_bytes: int, packed_extra: bytes) -> int:
    """Return the bytes of reserved space that a control record is charged."""
    return size_bytes + len(packed_extra) + _RECORD_BYTES
