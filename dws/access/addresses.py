"""Visitors' IP addresses, and the lists of networks that a rule allows or denies.

An IPv4 address equals its IPv4-mapped IPv6 form. No other IPv6 network contains it, not even `::/0`.
"""

from bisect import bisect_right
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import Final

from msgspec import Struct

#: IPv4 addresses are numbered after all IPv6 addresses.
_IPV4_START: Final = 1 << 128
_HOST_BITS: Final = 64


class Address(Struct, frozen=True, gc=False, eq=False):
    """A visitor's address. `subscriber` is the same for a whole IPv6 /64, which one computer can use."""

    text: str
    number: int
    subscriber: int


UNKNOWN_ADDRESS: Final = Address("-", -1, -1)


def address_of(text: str) -> Address:
    """Return the address for a result of `TrustedProxies.visitor`."""
    if text == UNKNOWN_ADDRESS.text:
        return UNKNOWN_ADDRESS
    number = _number(ip_address(text))
    # Small numbers are faster to hash, and negative ones cannot be taken for an IPv6 network.
    return Address(text, number, _IPV4_START - 2 - number if number >= _IPV4_START else number >> _HOST_BITS)


class Networks:
    """A set of addresses and networks in CIDR notation. Raises ValueError for an invalid entry."""

    def __init__(self, entries: Iterable[str]) -> None:
        self._entries = tuple(entries)
        self._bounds: list[int] = []
        """The start and the end of each range of addresses, in ascending order."""
        for start, end in sorted(map(_range_of, self._entries)):
            if self._bounds and start <= self._bounds[-1]:
                self._bounds[-1] = max(self._bounds[-1], end)
            else:
                self._bounds += start, end

    def __str__(self) -> str:
        return ", ".join(self._entries)

    def __contains__(self, address: Address) -> bool:
        return bisect_right(self._bounds, address.number) % 2 == 1


def _range_of(entry: str) -> tuple[int, int]:
    try:
        given = ip_interface(entry)
    except ValueError:
        examples = '"203.0.113.7", "10.0.0.0/8" or "2001:db8::/32"'
        raise ValueError(f"expected one address or network, such as {examples}, got {entry[:80]!r}") from None
    network = given.network
    if int(given.ip) != int(network.network_address):
        raise ValueError(f"{entry!r} is ambiguous; write {network} for the network, or {given.ip} alone")
    start = _number(network.network_address)
    return start, start + network.num_addresses


def _number(address: IPv4Address | IPv6Address) -> int:
    address = getattr(address, "ipv4_mapped", None) or address
    return int(address) + (_IPV4_START if address.version == 4 else 0)
