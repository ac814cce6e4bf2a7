"""The lists of networks in `allow` and `deny`, and the addresses that are compared with them."""

from ipaddress import IPv4Address, ip_network

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dws.access.visitors import UNKNOWN_ADDRESS, Networks, address_of
from dws.web.server.request_fields import checked_fields
from dws.web.server.trusted_proxies import TrustedProxies


@pytest.mark.parametrize(
    ("entry", "inside", "outside"),
    [
        ("203.0.113.7", "203.0.113.7", "203.0.113.8"),
        ("10.0.0.0/8", "10.255.255.255", "11.0.0.0"),
        ("10.0.0.0/8", "::ffff:10.0.0.1", "::10.0.0.1"),
        ("::ffff:10.0.0.0/104", "10.1.2.3", "11.0.0.0"),
        ("2001:DB8::/32", "2001:db8:ffff::1", "2001:db9::"),
        ("::/0", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "0.0.0.0"),
        ("0.0.0.0/0", "255.255.255.255", "::1"),
    ],
)
def test_network_contains_exactly_its_addresses(entry, inside, outside):
    networks = Networks([entry])
    assert address_of(inside) in networks
    assert address_of(outside) not in networks and UNKNOWN_ADDRESS not in networks


@settings(max_examples=30)
@given(st.lists(st.tuples(st.integers(0, 63), st.integers(26, 32)), max_size=6))
def test_overlapping_networks_are_united(pairs):
    given_networks = [ip_network(it, strict=False) for it in pairs]
    networks = Networks(map(str, given_networks))
    for address in map(IPv4Address, range(66)):
        assert (address_of(str(address)) in networks) == any(address in it for it in given_networks)


@pytest.mark.parametrize(
    ("entry", "advice"),
    [
        ("10.1.2.3/8", "write 10.0.0.0/8"),
        ("example.org", "such as"),
        ("1.1.1.1, 2.2.2.2", "one"),
        ("", "one"),
    ],
)
def test_invalid_entry_is_refused_with_advice(entry, advice):
    with pytest.raises(ValueError, match=advice):
        Networks([entry])


@pytest.mark.parametrize(
    ("peer", "headers", "visitor"),
    [
        ("192.0.2.1", ["10.0.0.5"], "192.0.2.1"),
        ("[::ffff:192.0.2.1]", [], "192.0.2.1"),
        ("10.0.0.1", ["10.0.0.5, 192.0.2.1 "], "192.0.2.1"),
        ("10.0.0.1", ["198.51.100.1", "192.0.2.1"], "192.0.2.1"),
        ("10.0.0.1", ["2001:db8::1, 10.0.0.2"], "2001:db8::1"),
        ("", ["192.0.2.1"], "-"),
    ],
)
def test_only_trusted_proxies_can_name_the_visitor(peer, headers, visitor):
    raw = [b"Host", b"a.test", *(part for it in headers for part in (b"X-Forwarded-For", it.encode()))]
    assert TrustedProxies(["10.0.0.0/24"]).address(peer, checked_fields("1.1", raw)).text == visitor
