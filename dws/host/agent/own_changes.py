"""What a host writes into the roster: its own entry, and the changes that its options request."""

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import ConfigError, Refused
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.agent.shared_settings import PEERS, peers_error, with_own_settings, with_settings
from dws.host.roster import Host, Roster
from patterns.address import Address


class Move(Struct, frozen=True):
    """The new address of a lone host."""

    address: str
    port: int
    is_fixed: bool


class OwnChanges(Struct, frozen=True, kw_only=True):
    """A host's changes to the roster. It publishes `move` and `settings` once, and the rest at all times."""

    host_id: str
    version: str
    can_vote: bool
    place: str
    move: Move | None = None
    settings: dict[str, str] = {}

    def applied(self, roster: Roster, servers: tuple[str, ...]) -> Roster:
        """Return the roster with these changes, and with these names of the host's web servers."""
        if (host := roster.host(self.host_id)) is None:
            return roster
        host = replace(host, version=self.version, can_vote=self.can_vote, place=self.place, servers=servers)
        if (move := self.move) and _is_alone(roster):
            host = replace(host, address=move.address, port=move.port, is_address_fixed=move.is_fixed)
        return with_own_settings(roster.with_host(host), self.host_id, self.settings)


def check_options(roster: Roster, host: Host, options: HostOptions, changes: dict[str, str]) -> None:
    """Raise ConfigError if the options, or their `changes` to shared settings, do not fit this cluster."""
    if options.name not in ("", host.name):
        raise ConfigError(f"this host is called {host.name}, and cannot be renamed; leave out --name")
    if PEERS in changes and (error := peers_error(roster, changes[PEERS])):
        raise ConfigError(error)
    if options.rebuild and (roster.uses_etcd or with_settings(roster, changes).external_peers):
        raise ConfigError(
            "--rebuild requires a single balancer without etcd. A balancer that has lost its catalog gets it"
            " from the others; if all have lost it, run `dws host recover` first"
        )
    if options.rebuild and not host.runs_balancer:
        raise ConfigError(f"this host runs no balancer; use --rebuild on the host of {roster.balancers[0]}")


def planned_move(roster: Roster, host: Host, options: HostOptions, has_address: bool) -> Move | None:
    """Return where the host must move, if anywhere. Raise Refused if it would have to, but cannot.

    Args:
        has_address: False if the machine no longer has the host's address.
    """
    address, port = options.address or host.address, options.port or host.port
    remedy = f"or run `dws host remove {host.name}` on another host, and join again with an empty directory"
    if not options.address and not has_address:
        # With more copies, web servers outside the roster may depend on the address.
        if _is_alone(roster) and roster.copies == 1:
            return Move(LOOPBACK, port, is_fixed=False)
        remedy = "or give the new one with --bind" if _is_alone(roster) else remedy
        raise Refused(f"this machine no longer has the address {address}: restore it, {remedy}")
    if Address(address, port) == host.balancer:
        return None
    if not _is_alone(roster):
        raise Refused(
            f"this host cannot move to {Address(address, port)}, because the other hosts know it at"
            f" {host.balancer}: start it there, {remedy}"
        )
    return Move(address, port, bool(options.address) or host.is_address_fixed)


def _is_alone(roster: Roster) -> bool:
    return len(roster.hosts) == 1 and roster.hosts[0].seat is None
