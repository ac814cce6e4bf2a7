"""The rules by which invitations enter the roster, and admit hosts to it.

A refusal is an exception, so it changes nothing and the invitation stays valid.
"""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from blake3 import blake3
from msgspec.structs import replace

from dws.errors import ConfigError, NotAllowed, Refused
from dws.host.link.messages import Redeem
from dws.host.roster import DISKS_OFFSET, HOSTS_MAX, Host, HostState, OpenInvitation, Roster
from dws.primitives.stored_times import credible, is_misdated
from dws.protocol.addresses import endpoint_error, host_error, is_loopback, is_wildcard
from patterns.address import Address

VALID_MAX_S: Final = 7 * 86_400
_INVITATIONS_MAX: Final = 2 * HOSTS_MAX
#: A name is cut to this length before a number is added to it.
_STEM_MAX: Final = 40
_INVITE_AGAIN: Final = "run `dws host invite` on a host of the cluster to get a new one"

#: These interfaces lead to the machine's own containers and virtual machines, and not to other hosts.
_LOCAL_BRIDGES: Final = ("docker", "br-", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr")


def host_id_of(join_secret: bytes) -> str:
    return blake3(join_secret, derive_key_context="dws host id 1").hexdigest(16)


def with_invitation(roster: Roster, secret: bytes, expires_at: float, now: float) -> Roster:
    """Return the roster with a new invitation, and without those that nobody can use any more."""
    kept = [
        each
        for each in roster.invitations
        if now < credible(each.expires_at, now, VALID_MAX_S) or _is_joining(roster, each.used_by)
    ]
    if len(kept) >= _INVITATIONS_MAX:
        raise Refused(f"the cluster has {len(kept)} invitations, which is the limit; wait until some expire")
    return replace(roster, invitations=(*kept, OpenInvitation(_digest(secret), expires_at)))


def admitted(roster: Roster, request: Redeem, now: float) -> Roster:
    """Return the roster with the invited host, and with its invitation marked as used."""
    host_id = host_id_of(request.join_secret)
    invitation = _usable_invitation(roster, request.invitation_secret, host_id, now)
    used = replace(invitation, used_by=host_id)
    invitations = tuple(used if each == invitation else each for each in roster.invitations)
    return replace(with_new_host(roster, request), invitations=invitations)


def with_new_host(roster: Roster, request: Redeem) -> Roster:
    """Return the roster with a host that may join. That host may repeat its request until it is active."""
    host_id = host_id_of(request.join_secret)
    if (earlier := roster.host(host_id)) and earlier.state != HostState.JOINING:
        raise Refused(f"this host has joined before. {_if_reinstalled(earlier)}")
    others = roster.without_host(host_id)
    if len(others.hosts) >= HOSTS_MAX:
        raise Refused(f"the cluster has {HOSTS_MAX} hosts, which is the limit; `dws host remove` makes room")
    host = Host(id=host_id, name=_free_name(others, request), address=request.address, port=request.port)
    if error := address_error(host.address, host.port):
        raise Refused(error)
    for other in others.hosts:
        check_network(host, other)
        if conflict := port_conflict(host, other):
            raise Refused(f"{conflict}. {_if_reinstalled(other)}")
    return roster.with_host(host)


def address_error(address: str, port: int) -> str | None:
    """Return why other hosts could not connect to a host with this address and base port, or None."""
    if is_wildcard(address):
        return f"other hosts cannot connect to {address}; choose one of this machine's own addresses"
    endpoint = Address(address, port).endpoint
    return host_error(address) or endpoint_error(endpoint, ports=len(port_range(port)))


def port_range(port: int, disks: int = 1) -> range:
    """Return the ports that belong to a host with this base port."""
    return range(port, port + DISKS_OFFSET + 2 * max(1, disks))


def _usable_invitation(roster: Roster, secret: bytes, host_id: str, now: float) -> OpenInvitation:
    digest = _digest(secret)
    invitation = next((each for each in roster.invitations if each.digest == digest), None)
    if invitation is None:
        raise NotAllowed(f"the invitation has expired or was cancelled; {_INVITE_AGAIN}")
    if invitation.used_by == host_id and _is_joining(roster, host_id):
        return invitation
    if invitation.used_by:
        user = roster.host(invitation.used_by)
        name = user.name if user else "a host that has since been removed"
        raise NotAllowed(f"the invitation was already used by {name}; {_INVITE_AGAIN}")
    if is_misdated(invitation.expires_at, now, VALID_MAX_S):
        raise NotAllowed(f"the invitation is dated in the future; check the clocks, and {_INVITE_AGAIN}")
    if now >= invitation.expires_at:
        raise NotAllowed(f"the invitation expired {now - invitation.expires_at:,.0f} s ago; {_INVITE_AGAIN}")
    return invitation


def _free_name(others: Roster, request: Redeem) -> str:
    owners = {name.casefold(): host for host in others.hosts for name in (host.name, *host.servers)}
    owner = owners.get(request.name.casefold())
    if owner is None:
        return request.name
    if not request.may_rename:
        raise Refused(f"the name {request.name} is taken; choose another --name. {_if_reinstalled(owner)}")
    numbered = (f"{request.name[:_STEM_MAX]}-{number}" for number in range(2, len(owners) + 3))
    return next(name for name in numbered if name.casefold() not in owners)


def check_network(host: Host, other: Host) -> None:
    """Raise Refused if only one of the two hosts is on loopback."""
    if is_loopback(host.address) != is_loopback(other.address):
        kind = "a loopback address" if is_loopback(other.address) else "an address that it can reach"
        raise Refused(
            f"this host would listen on {host.address}, but {other.name} is at {other.address}; pass --bind"
            f" with {kind}"
        )


def port_conflict(host: Host, other: Host) -> str:
    """Return an error text if `host` would use ports of the other host, and otherwise ""."""
    taken = port_range(other.port, len(other.servers))
    if host.agent.host != other.agent.host or set(taken).isdisjoint(port_range(host.port)):
        return ""
    ports = f"the ports {taken[0]} to {taken[-1]} of {host.address}"
    return f"{ports} belong to {other.name}; choose another --bind or --port"


def _if_reinstalled(other: Host) -> str:
    return f"If this host replaces {other.name}, first run `dws host remove {other.name}` on another host"


def _is_joining(roster: Roster, host_id: str) -> bool:
    host = roster.host(host_id)
    return host is not None and host.state == HostState.JOINING


def _digest(secret: bytes) -> str:
    return blake3(secret, derive_key_context="dws invitation 1").hexdigest()


def needs_address(roster: Roster) -> bool:
    """Return True if a lone host listens on loopback only because that is the default."""
    first, *others = roster.hosts
    return not others and not first.is_address_fixed and first.address == "127.0.0.1"


def choose_address(interfaces: Iterable[tuple[str, str]]) -> str:
    """Return the only private address among (interface, address) pairs, or else the only address.

    IPv4 is preferred to IPv6. Raise ConfigError if there is no clear choice.
    """
    found = {ip_address(address) for name, address in interfaces if not name.startswith(_LOCAL_BRIDGES)}
    usable = [each for each in found if not (each.is_loopback or each.is_link_local)]
    best = [each for each in usable if not each.is_global] or usable
    best = [each for each in best if each.version == 4] or best
    if len(best) == 1:
        return str(best[0])
    choices = ", ".join(sorted(map(str, usable))) or "only loopback addresses"
    raise ConfigError(
        f"this machine has {choices}; say where the other hosts reach it: dws host invite --address ADDRESS"
    )


def with_address(roster: Roster, address: str) -> Roster:
    """Return the roster with its only host moved to `address`."""
    if len(roster.hosts) > 1:
        raise Refused("an invitation moves only a lone host; omit the address, or restart a host with --bind")
    [host] = roster.hosts
    if host.is_address_fixed:
        raise Refused(f"{host.name} was started with --bind {host.address}; restart it with --bind {address}")
    return roster.with_host(replace(host, address=address))
