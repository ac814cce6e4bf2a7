"""Visitors' IP addresses, and the rules that apply to them: lists of networks, and rate limits.

An IPv4 address equals its IPv4-mapped IPv6 form. No other IPv6 network contains it, not even `::/0`.

Rate limits use the generic cell rate algorithm. A count is forgotten only when it has run out, so a flood of
addresses cannot reset one. While the table is full, new visitors share a few counts for each limit, which can
only make the limit stricter for them.
"""

import re
from bisect import bisect_right
from collections.abc import Hashable, Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import Final

from msgspec import Struct

#: IPv4 addresses are numbered after all IPv6 addresses.
_IPV4_START: Final = 1 << 128
_HOST_BITS: Final = 64

#: A count takes about 200 bytes.
COUNTS_MAX: Final = 32_768
_SHARED_COUNTS: Final = 251
_SWEEP_EVERY_S: Final = 1.0
#: Rounding errors must not refuse the last request of a burst.
_TOLERANCE_S: Final = 1e-4
_UNITS_S: Final = {
    "s": 1, "sec": 1, "second": 1, "m": 60, "min": 60, "minute": 60, "h": 3_600, "hour": 3_600, "d": 86_400,
    "day": 86_400,
}  # fmt: skip
_RATE: Final = re.compile(r"([1-9][0-9]{0,8}) */ *([1-9][0-9]{0,3})? *([a-z]+?)s?")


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


class Rate(Struct, frozen=True, gc=False):
    """A limit that allows a burst of one period's requests, and then one request in each interval."""

    interval_s: float
    period_s: float


def parse_rate(text: str) -> Rate:
    """Parse a rate such as `10/min` or `100/5min`. Raises ValueError."""
    found = _RATE.fullmatch(plain := text.strip().lower())
    if found is None or found[3] not in _UNITS_S or plain.endswith("ms"):
        examples = '"5/s", "10/min", "100/15min" or "1000/day"'
        raise ValueError(f"expected a number of requests per time, such as {examples}, got {text[:80]!r}")
    period_s = int(found[2] or 1) * _UNITS_S[found[3]]
    return Rate(period_s / int(found[1]), period_s)


class RateLimiter:
    """The counts of one process, by the name of a limit and the number of a visitor."""

    def __init__(self, counts_max: int = COUNTS_MAX) -> None:
        self._counts_max = counts_max
        self._own: dict[tuple[Hashable, int], float] = {}
        """The time at which each count will be back at zero."""
        self._shared: dict[tuple[Hashable, int], float] = {}
        self._sweep_at = 0.0

    def take(self, limit: Hashable, visitor: int, rate: Rate, now: float) -> float:
        """Count a request and return 0, or return the seconds until the limit allows one."""
        counts, key = self._own, (limit, visitor)
        if (zero_at := counts.get(key)) is None:
            shared_key = (limit, visitor % _SHARED_COUNTS)
            # The visitor's earlier requests may be in the shared count.
            zero_at = self._shared.get(shared_key, now)
            if not self._has_room(now):
                counts, key = self._shared, shared_key
        zero_at = (zero_at if zero_at > now else now) + rate.interval_s
        if (wait_s := zero_at - now - rate.period_s) > _TOLERANCE_S:
            return wait_s
        counts[key] = zero_at
        return 0.0

    def give_back(self, limit: Hashable, visitor: int, rate: Rate) -> None:
        """Undo the counting of one request, unless its count is shared."""
        if (limit, visitor) in self._own:
            self._own[limit, visitor] -= rate.interval_s

    def _has_room(self, now: float) -> bool:
        if len(self._own) >= self._counts_max and now >= self._sweep_at:
            self._sweep_at = now + _SWEEP_EVERY_S
            for counts in (self._own, self._shared):
                for key in [key for key, zero_at in counts.items() if zero_at <= now]:
                    del counts[key]
        return len(self._own) < self._counts_max
