"""Endpoints: which are legal, and that everybody who is given one says so in the same words."""

import re

import pytest

import dws
from dws.errors import ConfigError
from dws.protocol.addresses import endpoint_error, host_error, host_port, is_loopback
from dws.protocol.places import full_place, parse_place
from dws.runtime.endpoints import advertised, endpoints_of, with_offset


@pytest.mark.parametrize("text", ["tcp://127.0.0.1:1", "tcp://a-b.example_c:65535", "tcp://h:05600"])
def test_valid_tcp_endpoints_are_accepted(text: str) -> None:
    assert endpoint_error(text) is None


def test_ipv6_endpoints_are_accepted_and_normalised() -> None:
    assert endpoint_error("tcp://[::1]:5600") is None
    assert endpoint_error("http://[::1]:8080", ("http",)) is None
    assert with_offset("tcp://[2001:DB8:0::1]:5600", 2) == "tcp://[2001:db8::1]:5602"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("tcp://::1:5600", "has an IPv6 address without brackets; write tcp://[::1]:5600"),
        ("tcp://[::1]", "has an IPv6 address but no port; write tcp://[::1]:PORT"),
        ("tcp://[1.2.3.4]:5600", "has an invalid host"),
        ("tcp://[::1]:0", "has an invalid port"),
        ("tcp://[fe80::1%eth0]:5600", "has an IPv6 zone"),
    ],
)
def test_a_malformed_ipv6_endpoint_is_explained(text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(error)):
        dws.connect(text)


@pytest.mark.parametrize(
    ("host", "error"),
    [("::1", ""), ("[::1]", ""), ("::", ""), ("web-1", ""), ("", ""), ("h:1", "must not include a port"),
     ("[::1]:1", "must not include a port"), ("[::1", "not a valid IPv6"), ("1:2:3", "not a valid IPv6"),
     ("fe80::1%eth0", "has an IPv6 zone")],
)  # fmt: skip
def test_host_validation_refuses_ports_zones_and_malformed_ipv6(host: str, error: str) -> None:
    assert error in (host_error(host) or "") if error else host_error(host) is None


@pytest.mark.parametrize("host", ["::", "[::]", "::0", "0.0.0.0", "*"])
def test_a_wildcard_is_not_advertised(host: str) -> None:
    with pytest.raises(ConfigError, match="cannot advertise a wildcard address"):
        advertised(host, "")
    assert advertised(host, "[2001:db8::1]") == "2001:db8::1"


def test_all_spellings_of_an_ipv6_host_are_one_failure_domain() -> None:
    assert full_place("north", "tcp://[2001:DB8:0::1]:1") == "north/2001:db8::1"
    assert full_place(parse_place("north/[2001:db8::0001]"), "tcp://[2001:db8::1]:2") == "north/2001:db8::1"


@pytest.mark.parametrize(
    "text",
    [
        "", "h:1", "tcp://h", "tcp://h:", "tcp://:1", "tcp://*:1", "tcp://h:1/x", "tcp://h h:1", "tcp://h:1\n",
        "tcp://h:x", "tcp://h:-1", "tcp://h:\u0661", "http://h:1", "ipc:///tmp/x", "tcp://u@h:1", "tcp://a;b:1",
    ],
)  # fmt: skip
def test_malformed_endpoint_is_refused_with_an_example(text: str) -> None:
    assert endpoint_error(text) == f"{text!r} is not an endpoint; expected a value such as tcp://127.0.0.1:5600"


@pytest.mark.parametrize("port", [0, 65_536, 99_999, 999_999_999])
def test_out_of_range_port_is_refused(port: int) -> None:
    text = f"tcp://h:{port}"
    assert endpoint_error(text) == f"{text!r} has an invalid port: expected 1 to 65535"
    with pytest.raises(ConfigError, match="expected 1 to 65535"):
        dws.connect(text)


def test_endpoint_is_checked_against_the_given_schemes() -> None:
    assert endpoint_error("https://h:1", ("http", "https")) is None
    assert "http://127.0.0.1" in (endpoint_error("tcp://h:1", ("http", "https")) or "")


def test_port_with_an_offset_cannot_exceed_65535() -> None:
    assert with_offset("tcp://h:65533", 2) == "tcp://h:65535"
    with pytest.raises(ConfigError, match="expected 1 to 65533, because the next 2 ports are also used"):
        with_offset("tcp://h:65534", 2)


def test_endpoint_is_split_into_host_and_port() -> None:
    assert host_port("tcp://[::1]:5600") == ("[::1]", 5600)
    assert host_port("http://h:80") == ("h", 80)


@pytest.mark.parametrize(
    ("host", "is_so"),
    [("127.0.0.1", True), ("127.77.0.9", True), ("localhost", True), ("0.0.0.0", False), ("*", False),
     ("192.0.2.7", False), ("web-1", False), ("", False), ("::1", True), ("[::1]", True),
     ("0:0:0:0:0:0:0:1", True), ("::ffff:127.0.0.1", True), ("::", False), ("2001:db8::1", False)],
)  # fmt: skip
def test_is_loopback_accepts_only_loopback_hosts(host: str, is_so: bool) -> None:
    assert is_loopback(host) is is_so


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("tcp://a:5600", ["tcp://a:5600"]),
        ("tcp://a:5600,tcp://b:5600", ["tcp://a:5600", "tcp://b:5600"]),
        (" tcp://b:5600 ,\n tcp://a:5600, ", ["tcp://b:5600", "tcp://a:5600"]),
        ("tcp://a:5600,tcp://b:5600,tcp://a:5600", ["tcp://a:5600", "tcp://b:5600"]),
    ],
)
def test_endpoint_list_is_split_at_commas_and_deduplicated(text: str, endpoints: list[str]) -> None:
    assert endpoints_of(text) == endpoints


def test_each_wrong_endpoint_of_a_list_is_named() -> None:
    with pytest.raises(ConfigError) as caught:
        endpoints_of("tcp://a:5600, b:5600, tcp://c:0")
    assert str(caught.value) == (
        "'b:5600' is not an endpoint; expected a value such as tcp://127.0.0.1:5600; "
        "'tcp://c:0' has an invalid port: expected 1 to 65535"
    )


@pytest.mark.parametrize("text", ["", " ", ","])
def test_empty_endpoint_list_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is not an endpoint"):
        endpoints_of(text)
