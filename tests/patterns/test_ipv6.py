"""The patterns over IPv6."""

import re

import pytest

from patterns.address import Address
from patterns.easy import Client, Service
from patterns.easy.kinds import WrongServer
from patterns.zeromq.curve import KeyPair, dial
from patterns.zeromq.handshake import Handshake, look
from patterns.zeromq.zap import answered
from tests.support.ipv6 import needs_ipv6

KEY = "a secret that is long enough to be a key"


def echo(value: str) -> str:
    return value


def serving(endpoint: str, key: str | None = None) -> Service:
    service = Service(endpoint, key=key)
    service.method(echo)
    return service


@needs_ipv6
@pytest.mark.parametrize("key", [None, KEY])
def test_service_answers_calls_over_ipv6(key: str | None) -> None:
    with serving("tcp://[::1]:*", key) as service, Client(service.endpoint, key=key) as client:
        assert service.endpoint.startswith("tcp://[::1]:")
        assert client.call("echo", "hello") == "hello"


@needs_ipv6
def test_a_missing_key_is_diagnosed_over_ipv6() -> None:
    with serving("tcp://[::1]:*", KEY) as service:
        address = Address.parse(service.endpoint)
        assert look("[::1]", address.port, b"", None, 60.0) is Handshake.WANTS_KEY
        other = KeyPair.of(bytes(range(32)))
        found = look("::1", address.port, other.public, lambda made: dial(made, other.public, other), 60.0)
        assert found is Handshake.OTHER_SERVER
        with pytest.raises(WrongServer, match="key"), Client(service.endpoint) as client:
            client.call("echo", "hello")


@needs_ipv6
@pytest.mark.parametrize("host", ["::1", "127.0.0.1"])
def test_the_ipv6_wildcard_accepts_both_families(host: str) -> None:
    with serving("tcp://[::]:*", KEY) as service:
        endpoint = Address(host, Address.parse(service.endpoint).port).endpoint
        with Client(endpoint, key=KEY) as client:
            assert client.call("echo", "hello") == "hello"


@pytest.mark.parametrize(("host", "bound"), [("*", "0.0.0.0"), ("127.0.0.1", "127.0.0.1")])
def test_an_ipv4_endpoint_stays_ipv4(host: str, bound: str) -> None:
    with serving(f"tcp://{host}:*", KEY) as service:
        assert service.endpoint.startswith(f"tcp://{bound}:")
        with Client(f"tcp://localhost:{Address.parse(service.endpoint).port}", key=KEY) as client:
            assert client.call("echo", "hello") == "hello"


@pytest.mark.parametrize("kind", [Service, Client])
def test_missing_brackets_are_explained(kind: type[Service | Client]) -> None:
    with pytest.raises(ValueError, match=re.escape("write tcp://[::1]:5555")):
        kind("tcp://::1:5555")


def test_an_ipv4_peer_of_a_dual_stack_socket_is_reported_as_ipv4() -> None:
    seen: list[str] = []

    def admit(_domain: str, _public: bytes, address: str) -> str:
        seen.append(address)
        return ""

    answered([b"1.0", b"1", b"all", b"::ffff:192.0.2.1", b"", b"CURVE", bytes(32)], admit)
    assert seen == ["192.0.2.1"]
