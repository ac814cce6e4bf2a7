"""Binding and connecting sockets over IPv4 or IPv6, whichever the endpoint needs.

The option ZMQ_IPV6 is set for each endpoint, and not once for all sockets. With that option, libzmq would
connect only to the IPv6 address of a name that has both kinds, `tcp://*` would also listen on IPv6, and a
socket bound to 127.0.0.1 would report its endpoint as `[::ffff:127.0.0.1]`.
"""

import errno
from contextlib import suppress

import zmq

from patterns.address import Address, is_ip
from patterns.zeromq.resolver import is_ipv6_only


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


def connect(socket: "zmq.Socket[bytes]", endpoint: str) -> bool:
    """Connect `socket` to an endpoint. Raise ZMQError if the endpoint is invalid.

    Return False if the choice between IPv4 and IPv6 is provisional, because the host is a name that has not
    resolved yet. A caller that keeps the socket should then call `reconsider` before it sends.
    """
    needs_ipv6, is_final = _family(endpoint)
    socket.setsockopt(zmq.IPV6, needs_ipv6)
    socket.connect(endpoint)
    return is_final


def reconsider(socket: "zmq.Socket[bytes]", endpoint: str) -> bool:
    """Reconnect a socket that has one connection, if its host name has turned out to need IPv6. That drops
    the queued messages. The result is that of `connect`."""
    needs_ipv6, is_final = _family(endpoint)
    if needs_ipv6 == socket.getsockopt(zmq.IPV6):
        return is_final
    with suppress(zmq.ZMQError):  # the connection no longer exists if libzmq has stopped reconnecting
        socket.disconnect(endpoint)
    return connect(socket, endpoint)


def _family(endpoint: str) -> tuple[bool, bool]:
    """Return whether a connection to `endpoint` needs IPv6, and whether that answer is final."""
    host = _host_of(endpoint)
    if not host or is_ip(host):
        return _is_written_as_ipv6(endpoint), True
    needs_ipv6 = is_ipv6_only(host)
    return bool(needs_ipv6), needs_ipv6 is not None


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
