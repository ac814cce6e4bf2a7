"""Argument validation for the public classes. An invalid value raises ValueError immediately."""

import inspect
import re
from math import inf
from typing import Final

import zmq

from patterns.address import PORT_MAX, ipv6_error, plain_host

_ENDPOINT: Final = re.compile(r"tcp://(?P<host>[^/\s]+):(?P<port>\d+|\*)|ipc://(?P<path>\S+)")
#: ZeroMQ binds to an IP address or to the name of a network interface.
_LOOPBACK: Final = re.compile(r"127(\.\d+){3}|::1|localhost|lo0?")


def at_least(name: str, number: object, least: int) -> int:
    if not isinstance(number, int) or isinstance(number, bool) or number < least:
        raise ValueError(f"{name} must be an integer of at least {least}, got {number!r}")
    return number


def seconds(name: str, number: object) -> float:
    if not isinstance(number, int | float) or isinstance(number, bool) or not 0 < number < inf:
        raise ValueError(f"{name} must be a positive number of seconds, got {number!r}")
    return float(number)


def blocking_function(name: str, function: object) -> None:
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise ValueError(f"{name} must be a function that is not async, got {function!r:.80}")


def to_bind(endpoint: object, key: object = None, accept_strangers: bool = False) -> str:
    """Validate and return a server's endpoint. Other hosts may reach it only with a key or with consent."""
    match = _match(endpoint)
    if match is None or _is_bad_port(match["port"]):
        raise ValueError(f"expected an endpoint such as tcp://*:5555 or ipc:///tmp/name, got {endpoint!r}")
    is_local = match["host"] is None or _LOOPBACK.fullmatch(plain_host(match["host"]))
    if key is None and not is_local and accept_strangers is not True:
        raise ValueError(
            f"a server at {endpoint} without a key would serve anyone who can reach this host; pass the same"
            " key=... to the server and its clients, listen at 127.0.0.1, or pass accept_strangers=True"
        )
    return match.string


def to_connect(endpoint: object) -> str:
    """Validate and return an endpoint that a socket can connect to. Wildcards are not allowed."""
    match = _match(endpoint)
    if match is None or "*" in (match["host"], match["port"]) or _is_bad_port(match["port"]):
        raise ValueError(
            f"expected an endpoint such as tcp://127.0.0.1:5555 or ipc:///tmp/name, got {endpoint!r}"
        )
    return match.string


def _match(endpoint: object) -> re.Match[str] | None:
    """Return the parts of an endpoint, or None. Raise ValueError for bad IPv6 or an unusable transport."""
    if not isinstance(endpoint, str):
        return None
    if endpoint.startswith("tcp://") and (error := ipv6_error(endpoint)):
        raise ValueError(error)
    if endpoint.startswith("ipc://") and not zmq.has("ipc"):
        raise ValueError(f"this system cannot use {endpoint!r}; use an endpoint such as tcp://127.0.0.1:5555")
    return _ENDPOINT.fullmatch(endpoint)


def _is_bad_port(port: str | None) -> bool:
    """Return True if the port is out of range. ZeroMQ would accept it and silently use another port."""
    return port is not None and port.isdecimal() and not 0 < int(port) <= PORT_MAX
