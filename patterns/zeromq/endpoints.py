"""Binding and connecting sockets over IPv4 or IPv6, whichever the endpoint needs.

A `Dialer` gives libzmq only IP addresses. libzmq would resolve a name in its I/O thread, where one lookup
without an answer stops all sockets of the context.

The option ZMQ_IPV6 is set for each endpoint, and not once for all sockets. With that option, `tcp://*` would
also listen on IPv6, and a socket bound to 127.0.0.1 would report its endpoint as `[::ffff:127.0.0.1]`.
"""

import errno
import re
from contextlib import suppress
from typing import Final

import zmq

from patterns.address import Address, bracketed, is_ip
from patterns.zeromq.resolver import Name, is_ipv6_only, resolve

#: The host names that libzmq would look up. It rejects all others at once.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.%*-]*")


def bind(socket: "zmq.Socket[bytes]", endpoint: str) -> str:
    """Bind `socket` and return the endpoint that it got, with the actual port. Raise ZMQError on failure.

    `tcp://[::]:PORT` listens on both IPv4 and IPv6, and `tcp://*:PORT` only on IPv4.
    """
    host = _host_of(endpoint)
    socket.setsockopt(zmq.IPV6, _is_written_as_ipv6(endpoint))
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        if error.errno != errno.ENODEV or not host or is_ip(host):
            raise
        # The host name or network interface has no IPv4 address.
        socket.setsockopt(zmq.IPV6, True)
        socket.bind(endpoint)
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


class Dialer:
    """Keeps a socket connected to the current IP addresses of its endpoints.

    The socket's owner calls `follow` regularly, or before it sends. An endpoint has no connection until its
    name has resolved. The constructor and `add` raise ZMQError for an invalid endpoint.

    Attributes:
        names: The resolver's record for each endpoint that has a host name.
    """

    def __init__(self, socket: "zmq.Socket[bytes]", *endpoints: str) -> None:
        self.names: dict[str, Name] = {}
        self._socket = socket
        self._addresses: dict[str, str] = {}
        # Each endpoint as libzmq knows it. Several names can share one address, and so one connection.
        self._targets: dict[str, str] = {}
        for endpoint in endpoints:
            self.add(endpoint)

    @property
    def has_target(self) -> bool:
        """True if the socket has been given an address to connect to."""
        return bool(self._targets)

    @property
    def has_alternative(self) -> bool:
        """True if a new connection would go to another address, as with round-robin DNS."""
        return any(self.names[each].addresses[0] != address for each, address in self._addresses.items())

    def add(self, endpoint: str) -> None:
        if host := _name_in(endpoint):
            self.names[endpoint] = resolve(host, self)
            self.follow()
        else:
            self._connect(endpoint, endpoint)

    def remove(self, endpoint: str) -> None:
        self._disconnect(endpoint)
        self._addresses.pop(endpoint, None)
        if (name := self.names.pop(endpoint, None)) and name not in self.names.values():
            name.followers.discard(self)

    def follow(self) -> bool:
        """Reconnect where a name no longer has the address in use, which drops the queued messages. Return
        True if a connection has changed. This never waits."""
        has_changed = False
        for endpoint, name in self.names.items():
            addresses = name.addresses
            if addresses and self._addresses.get(endpoint) not in addresses:
                self._disconnect(endpoint)
                self._connect(endpoint, _with_address(endpoint, addresses[0]))
                self._addresses[endpoint] = addresses[0]
                has_changed = True
        return has_changed

    def reconnect(self) -> None:
        """Replace all connections, so that they use the socket's current options and keys."""
        targets = dict(self._targets)
        for endpoint in targets:
            self._disconnect(endpoint)
        for endpoint, target in targets.items():
            self._connect(endpoint, target)

    def close(self) -> None:
        """Stop looking up the names. The socket stays open."""
        for name in self.names.values():
            name.followers.discard(self)

    def _connect(self, endpoint: str, target: str) -> None:
        if target not in self._targets.values():
            connect(self._socket, target)
        self._targets[endpoint] = target

    def _disconnect(self, endpoint: str) -> None:
        target = self._targets.pop(endpoint, None)
        if target is not None and target not in self._targets.values():
            with suppress(zmq.ZMQError):  # the connection no longer exists if libzmq has stopped reconnecting
                self._socket.disconnect(target)


def connect(socket: "zmq.Socket[bytes]", endpoint: str) -> None:
    """Connect `socket` to an endpoint. Raise ZMQError if the endpoint is invalid.

    This leaves a host name to libzmq, so prefer a `Dialer` wherever the endpoint can have one.
    """
    socket.setsockopt(zmq.IPV6, _needs_ipv6(endpoint))
    socket.connect(endpoint)


def _needs_ipv6(endpoint: str) -> bool:
    host = _host_of(endpoint)
    if not host or is_ip(host):
        return _is_written_as_ipv6(endpoint)
    return is_ipv6_only(host)


def _name_in(endpoint: str) -> str:
    """Return the host name that must be resolved to connect to `endpoint`, or "" if there is none."""
    host = _host_of(endpoint)
    return host if _NAME.fullmatch(host) and not is_ip(host) and not endpoint.endswith("*") else ""


def _with_address(endpoint: str, address: str) -> str:
    before, _, port = endpoint.rpartition(f"{_host_of(endpoint)}:")
    return f"{before}{bracketed(address)}:{port}"


def _is_written_as_ipv6(endpoint: str) -> bool:
    return endpoint.startswith("tcp://") and "[" in endpoint


def _host_of(endpoint: str) -> str:
    """Return the host of a TCP endpoint, or "" for another transport. Raise ZMQError if it is malformed."""
    if not endpoint.startswith("tcp://"):
        return ""
    try:
        return Address.parse(endpoint).host
    except ValueError as error:
        raise zmq.ZMQError(errno.EINVAL, str(error)) from None
