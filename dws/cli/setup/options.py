"""Validation of the flags of `dws setup`, and the defaults that this host supplies for them."""

import re
import socket
from ipaddress import ip_address
from typing import Final

from dws.cli.settings import Settings
from dws.cli.setup.services import BALANCER_PORT
from dws.errors import ConfigError
from dws.protocol.addresses import split_list, split_netloc
from dws.settings.parsers import parse_endpoints
from patterns.address import Address, plain_host

#: The names that are valid as the instance of a systemd unit without escaping.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


def checked_setting(key: str, flag: str | None) -> str:
    """Validate a flag as `dws serve` does. Return "" if the flag was not given."""
    return "" if flag is None else str(Settings({}, {}).get(key, flag))


def checked_address(text: str) -> str:
    """Return the normal form of an IP address that other hosts can connect to."""
    try:
        address = ip_address(plain_host(text.strip()))
    except ValueError:
        raise ConfigError(f"--private-address: {text!r} is not an IP address such as 10.0.0.1") from None
    if address.is_unspecified or address.is_loopback:
        raise ConfigError(f"--private-address: other hosts cannot connect to {address}; see `ip address`")
    return str(address)


def checked_endpoints(text: str) -> str:
    """Return the balancer endpoints for --join, which also accepts HOST and HOST:PORT."""
    try:
        return parse_endpoints(",".join(map(_as_endpoint, split_list(text))))
    except ValueError as error:
        raise ConfigError(f"--join: {error}") from None


def _as_endpoint(text: str) -> str:
    if "://" in text:
        return text
    host, port = split_netloc(text)
    return f"tcp://{text}" if port else Address(host, BALANCER_PORT).endpoint


def address_towards(endpoints: str) -> str:
    """Return the address of this host from which it reaches the first endpoint. Nothing is sent."""
    first = Address.parse(split_list(endpoints)[0])
    try:
        family, kind, _, _, target = socket.getaddrinfo(first.host, first.port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise ConfigError(f"--join: cannot reach {first.host}: {error.strerror}") from None


def webserver_name(flag: str) -> str:
    """Return the name for a new web server. The default is the first label of the host name."""
    name = flag or socket.gethostname().partition(".")[0]
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"invalid web server name {name!r}: pass --name with up to 64 letters, digits, dots, hyphens or"
            " underscores"
        )
    return name
