"""The address and scheme of a visitor whose request has passed through trusted reverse proxies."""

import re
from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from dws.access.visitors import UNKNOWN_ADDRESS, Address, address_of
from dws.web.server.request_fields import HeaderFields, KnownFields

_CACHE_SIZE: Final = 512
_HOPS_MAX: Final = 16
#: Enough for that many addresses. The field becomes a cache key, so the rest is cut off.
_FIELD_MAX_CHARS: Final = 1024
#: A visitor in the Forwarded header (RFC 7239).
_FORWARDED_FOR: Final = re.compile(rb'\bfor\s*=\s*"?([^";,]*)', re.IGNORECASE)


class TrustedProxies:
    """The networks of the reverse proxies whose X-Forwarded-For and X-Forwarded-Proto are trusted."""

    def __init__(self, networks: Sequence[str] = ()) -> None:
        self._networks = [ip_network(network) for network in networks]
        self._visitor = lru_cache(_CACHE_SIZE)(self._find_visitor)
        self._named = lru_cache(_CACHE_SIZE)(self._find_named)
        self.trusts = lru_cache(_CACHE_SIZE)(self._trusts)

    def __bool__(self) -> bool:
        return bool(self._networks)

    def visitor(self, peer: str, fields: HeaderFields) -> str:
        """Return the client's IP address: the last one in X-Forwarded-For that is not a trusted proxy.

        The TCP peer, `peer`, counts as the last entry. Entries before the result may be forged. The result
        has no port, and is "-" if `peer` is invalid.
        """
        forwarded = ",".join(fields.get_all("x-forwarded-for")) if self._networks else ""
        return self._visitor(peer, forwarded[-_FIELD_MAX_CHARS:]).text

    def address(self, peer: str, fields: KnownFields) -> Address:
        """Like `visitor`, for guards. It is faster, because it decodes no other header."""
        forwarded = fields.x_forwarded_for
        return self._visitor(peer, forwarded[-_FIELD_MAX_CHARS:].decode("latin-1") if forwarded else "")

    def named(self, peer: str, fields: KnownFields) -> Sequence[Address]:
        """Return the visitors that a request names, whoever has named them. They may be forged.

        A tunnel that is not trusted has a private address of its own, and names its real visitor. So these
        addresses can be a reason to refuse a request, but never to admit one. An entry such as `unknown` is
        UNKNOWN_ADDRESS.
        """
        if not (fields.x_forwarded_for or fields.forwarded or fields.x_real_ip):
            return ()
        values = fields.x_forwarded_for, fields.x_real_ip, fields.forwarded
        return self._named(self.trusts(peer), *[(it or b"")[-_FIELD_MAX_CHARS:] for it in values])

    def _find_named(
        self, is_trusted: bool, listed: bytes, real: bytes, forwarded: bytes
    ) -> Sequence[Address]:
        lists = listed.split(b","), real.split(b","), _FORWARDED_FOR.findall(forwarded)
        entries = {it.strip().decode("latin-1") for each in lists for it in each[-_HOPS_MAX:]} - {""}
        visitors = (_address(it) for it in sorted(entries) if not (is_trusted and self._trusts(it)))
        return [UNKNOWN_ADDRESS if it is None else address_of(str(it)) for it in visitors]

    def _trusts(self, peer: str) -> bool:
        """Return True if the address `peer` belongs to a trusted proxy."""
        address = _address(peer)
        return address is not None and any(address in network for network in self._networks)

    def _find_visitor(self, peer: str, forwarded: str) -> Address:
        visitor = "-"
        for hop in reversed([*forwarded.split(",")[-_HOPS_MAX:], peer]):
            if (address := _address(hop.strip())) is None:
                break
            visitor = str(address)
            if not any(address in network for network in self._networks):
                break
        return address_of(visitor)


def says_https(forwarded_proto: bytes) -> bool:
    """Return True if X-Forwarded-Proto names HTTPS. In a list, the first entry is the client's scheme."""
    return forwarded_proto.partition(b",")[0].strip().lower() == b"https"


def _address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an address that may have a port. Return None if it is invalid."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        # Drop the IPv6 zone, which can contain arbitrary text.
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
