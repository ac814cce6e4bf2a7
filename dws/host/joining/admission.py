"""The rules by which hosts enter the roster: with an invitation, or as members of --hosts.

A refusal is an exception, so it changes nothing and the invitation stays valid. Its text is one word of
lower-case letters and digits after `dws1-`, which needs no quoting. No error message contains any part of it.

Of the hosts in --hosts, only the one with the lowest name founds a cluster, after all others have said that
they are empty. Silence never counts as empty, so a host that lost its data cannot found a second cluster.
"""

import re
from base64 import b32decode, b32encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, Self

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from dws.errors import ConfigError, NotAllowed, Refused, TryAgain, WrongCluster
from dws.host.link.messages import Redeem
from dws.host.roster import DEFAULT_PORT, DISKS_OFFSET, HOSTS_MAX, Host, HostState, OpenInvitation, Roster
from dws.primitives.stored_times import credible, is_misdated
from dws.protocol.addresses import endpoint_error, host_error, is_loopback, is_wildcard
from patterns.address import Address, plain_host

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


SECRET_BYTES: Final = 16

_PREFIX: Final = "dws1-"
_KEY_BYTES: Final = 32
_CHECK_BYTES: Final = 4
#: What terminals, mail and chat programs add to a copied line: spaces, line breaks, quotes and brackets.
_PASTE_NOISE: Final = re.compile("[\\s\"'`\\\\<>\u00ad\u200b\u2018\u2019\u201c\u201d\ufeff]")


@dataclass(frozen=True)
class Invitation:
    """The agents to ask, the cluster's public key as 32 bytes, and the secret that admits one host."""

    agents: tuple[Address, ...]
    cluster_key: bytes
    secret: bytes = field(repr=False)

    def line(self) -> str:
        body = msgspec.msgpack.encode((self.cluster_key, self.secret, list(map(str, self.agents))))
        return _PREFIX + b32encode(body + blake3(body).digest(_CHECK_BYTES)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a pasted invitation. Raise ConfigError if it is incomplete or altered."""
        line = _PASTE_NOISE.sub("", text).lower()
        if not line.startswith(_PREFIX):
            raise ConfigError(
                f"this is not an invitation, which starts with {_PREFIX}; `dws host invite` prints one on a"
                " host of the cluster"
            )
        try:
            return cls._decoded(line)
        except (ValueError, msgspec.DecodeError):
            raise ConfigError(
                "the invitation is incomplete or altered; copy the whole line that `dws host invite` printed"
            ) from None

    @classmethod
    def _decoded(cls, line: str) -> Self:
        encoded = line.removeprefix(_PREFIX)
        body = b32decode(encoded + "=" * (-len(encoded) % 8), casefold=True)[:-_CHECK_BYTES]
        cluster_key, secret, agents = msgspec.msgpack.decode(body, type=tuple[bytes, bytes, list[str]])
        invitation = cls(tuple(map(Address.parse, agents)), cluster_key, secret)
        if invitation.line() != line or len(cluster_key) != _KEY_BYTES or not agents:
            raise ValueError("wrong checksum or content")
        return invitation


#: The secret yields the key file, and anyone who records a handshake can test guesses offline.
_SECRET_MIN_CHARS: Final = 32


@dataclass(frozen=True)
class HostList:
    """The address of this host, the addresses of the other hosts, and the secret that they share."""

    own: str
    others: tuple[str, ...]
    secret: str = field(repr=False)


def host_list(hosts: Iterable[str], secret: str, address: str, machine: str) -> HostList | None:
    """Return the list for these settings, or None if they are unset. Raise ConfigError if they are invalid.

    This host is the entry that equals `address`. Without an address, it is the one with the `machine`'s name.
    """
    names = sorted({plain_host(host).lower() for host in hosts})
    if not names:
        if secret:
            raise ConfigError("DWS_CLUSTER_SECRET needs the addresses of all hosts in DWS_HOSTS or --hosts")
        return None
    if len(secret := secret.strip()) < _SECRET_MIN_CHARS:
        raise ConfigError(
            f"--hosts needs a DWS_CLUSTER_SECRET of at least {_SECRET_MIN_CHARS} characters, but it has"
            f" {len(secret)}; generate one with `openssl rand -hex 32`, and give it to all hosts"
        )
    if len(names) > HOSTS_MAX:
        raise ConfigError(f"--hosts has {len(names)} hosts, but the limit is {HOSTS_MAX}")
    for name in names:
        if error := address_error(name, DEFAULT_PORT):
            raise ConfigError(f"--hosts takes addresses without ports, separated by commas: {error}")
    if address:
        own = [name for name in names if name == address.lower()]
    else:
        own = [name for name in names if name.partition(".")[0] == machine.lower().partition(".")[0]]
    if len(own) != 1:
        raise ConfigError(
            f"cannot tell which of {', '.join(names)} is this host, {address or machine}; add it to --hosts,"
            " or name its entry with --bind"
        )
    return HostList(own[0], tuple(name for name in names if name not in own), secret)


def hosts_to_join(hosts: HostList, clusters: Mapping[str, str]) -> list[str]:
    """Return the hosts through which an empty host can join, or [] if it must found the cluster.

    Args:
        clusters: For each host that has answered, the id of its cluster, or "" if it is empty too.

    Raises:
        TryAgain: If the host must wait.
        WrongCluster: If the other hosts belong to several clusters.
    """
    members = [host for host in hosts.others if clusters.get(host)]
    if len({clusters[host] for host in members}) > 1:
        raise WrongCluster(f"{', '.join(members)} belong to different clusters; list only one in --hosts")
    if members:
        return members
    if silent := [host for host in hosts.others if host not in clusters]:
        raise TryAgain(
            f"there is no answer from {', '.join(silent)}, which may have the cluster's data. Start all"
            " hosts, with the same DWS_HOSTS, DWS_CLUSTER_SECRET and --port"
        )
    if (first := min((hosts.own, *hosts.others))) != hosts.own:
        raise TryAgain(f"all hosts are empty, and {first} has not founded the cluster yet")
    return []
