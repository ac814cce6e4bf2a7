"""The choice of the address at which other hosts reach a cluster's first host."""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from dws.errors import ConfigError, Refused
from dws.host.roster import Roster

#: These interfaces lead to the machine's own containers and virtual machines, and not to other hosts.
_LOCAL_BRIDGES: Final = ("docker", "br-", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr")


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
