"""Parsing and formatting of addresses."""

import re
from ipaddress import IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from patterns.address import Address


@pytest.mark.parametrize(
    ("text", "host", "port", "endpoint"),
    [
        ("tcp://192.0.2.1:5600", "192.0.2.1", 5600, "tcp://192.0.2.1:5600"),
        ("Web-1:80", "Web-1", 80, "tcp://Web-1:80"),
        ("tcp://*:*", "*", 0, "tcp://*:*"),
        ("http://[::1]:8080", "::1", 8080, "tcp://[::1]:8080"),
        ("[2001:DB8:0:0::01]:1", "2001:db8::1", 1, "tcp://[2001:db8::1]:1"),
        ("tcp://[::ffff:192.0.2.1]:1", "192.0.2.1", 1, "tcp://192.0.2.1:1"),
        ("tcp://[fe80::1%eth0]:1", "fe80::1%eth0", 1, "tcp://[fe80::1%eth0]:1"),
        ("tcp://192.0.2.2:0;192.0.2.1:1", "192.0.2.1", 1, "tcp://192.0.2.1:1"),
    ],
)
def test_address_is_parsed_and_formatted_as_a_normalized_endpoint(
    text: str, host: str, port: int, endpoint: str
) -> None:
    address = Address.parse(text)
    assert (address.host, address.port, address.endpoint) == (host, port, endpoint)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("tcp://::1:5600", "without brackets; write tcp://[::1]:5600"),
        ("2001:db8::1:2379", "without brackets; write [2001:db8::1]:2379"),
        ("tcp://2001:db8::1", "no port; write tcp://[2001:db8::1]:PORT"),
        ("tcp://[::1]", "no port; write tcp://[::1]:PORT"),
        ("tcp://[::1:5600", "invalid host"),
        ("tcp://[web-1]:5600", "invalid host"),
        ("tcp://[::1]:x", "expected a host and a port"),
        ("tcp://h", "expected a host and a port"),
        ("tcp://:1", "expected a host and a port"),
        ("tcp://h:65536", "invalid port"),
    ],
)
def test_parse_error_names_the_cause(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=re.escape(error)):
        Address.parse(text)


@given(st.ip_addresses(v=6), st.integers(0, 65_535))
def test_every_text_form_parses_to_the_same_address(host: IPv6Address, port: int) -> None:
    address = Address(host.exploded, port)
    assert address == Address(f"[{host}]", port)
    for text in (str(address), address.endpoint, address.url("http")):
        assert Address.parse(text) == address
