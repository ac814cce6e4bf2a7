"""The rules for hosts and new buckets as earlier releases had them, for `dws.moved`."""

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.moving.rules import lost_address_error, moved
from dws.host.roster import Host, Roster
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.history import DEFAULT_HISTORY_S, history_of
from dws.tenancy.records import Bucket


class Move(Struct, frozen=True):
    """The new address of a host."""

    address: str
    port: int
    is_fixed: bool


def planned_move(roster: Roster, host: Host, options: HostOptions, has_address: bool) -> Move | None:
    """Return the host's new address, or None if it is unchanged. Raise Refused if it has no usable one."""
    address, port = options.address or host.address, options.port or host.port
    if not (options.address or has_address):
        if len(roster.hosts) > 1 or roster.copies > 1:
            raise lost_address_error(roster, host)
        return Move(LOOPBACK, port, is_fixed=False)
    is_fixed = bool(options.address) or host.is_address_fixed
    return None if moved(roster, host, address, port) is host else Move(address, port, is_fixed)


def with_default_history(change: HistoryChange, buckets: Mapping[str, Bucket], name: str) -> HistoryChange:
    """Return the change for a new bucket in a cluster that has not set `default_history`."""
    if change.history_s is None and history_of(buckets, name).keep_s < DEFAULT_HISTORY_S:
        return replace(change, history_s=DEFAULT_HISTORY_S)
    return change
