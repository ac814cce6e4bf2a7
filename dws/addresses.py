"""Where a node is and what a server is called: what is legal, and what is wrong with what is not.

What lives here: the one check of an endpoint, wherever it comes from: a flag, a
file, the caller of `dws.connect`, a server's hello. The sockets of libzmq take
more than is meant and say nothing where they resolve it later, and a number
that is no port raises in each library as that one likes; and how the hosts that
browsers name are compared. What must not: resolving names, sockets, and what follows
from a fault.
"""

import re
from typing import Final

PORT_MAX: Final = 65_535
EXAMPLE: Final = "tcp://127.0.0.1:5600"

_USUAL_PORTS: Final = {"http": ":80", "https": ":443"}
_ENDPOINT: Final = re.compile(r"([a-z]+)://(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,9})", re.ASCII)


def endpoint_fault(text: str, schemes: tuple[str, ...] = ("tcp",), ports: int = 1) -> str | None:
    """What is wrong with an endpoint SCHEME://HOST:PORT, in words that name it; None if nothing is.

    ports: how many in a row, from that one, are to be ports.
    """
    match = _ENDPOINT.fullmatch(text)
    if match is None or match[1] not in schemes:
        return f"{text!r} is not an endpoint, such as {EXAMPLE.replace('tcp', schemes[0])}"
    if match[1] == "tcp" and (fault := host_fault(match[2])):
        return fault
    most = PORT_MAX + 1 - ports
    if not 1 <= int(match[3]) <= most:
        why = f", since the next {ports - 1} belong to it" if ports > 1 else ""
        return f"{text!r} has no possible port: wanted 1 to {most}{why}"
    return None


def listed(text: str) -> list[str]:
    """What a list such as `tcp://a:5600, tcp://b:5600` names, each once; the text if it names none."""
    return list(dict.fromkeys(filter(None, map(str.strip, text.split(","))))) or [text]


def endpoints_fault(text: str) -> str | None:
    """What is wrong with endpoints that commas part, in words that name each such one; None if nothing is."""
    return "; ".join(filter(None, map(endpoint_fault, listed(text)))) or None


def host_fault(host: str) -> str | None:
    """What is wrong with the address or name at which a node's sockets are; None if nothing is."""
    if host.startswith("[") or host.count(":") > 1:
        return f"{host} is an IPv6 address, and nodes speak IPv4 only"
    return f"{host!r} has a port, which is given by itself" if ":" in host else None


def parts_of(endpoint: str) -> tuple[str, int]:
    """Host and port of an endpoint without fault."""
    _, _, netloc = endpoint.partition("://")
    host, _, port = netloc.rpartition(":")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Whether only the machine itself reaches what listens there. Other names count as those of others."""
    return host == "localhost" or host.startswith("127.")


def host_name(netloc: str) -> str:
    """The name or address in HOST:PORT as it is compared: without the port, in lower case."""
    name = netloc.strip().lower()
    if name.startswith("["):
        return name[1:].partition("]")[0]
    # An IPv6 address may come without its brackets, and then without a port.
    return (name if name.count(":") > 1 else name.partition(":")[0]).removesuffix(".")


def origin_of(scheme: str, netloc: str) -> str:
    """The origin of a page at HOST:PORT as browsers write it: without the scheme's usual port."""
    return f"{scheme}://{netloc.removesuffix(_USUAL_PORTS.get(scheme, '/'))}"


def split_netloc(netloc: str) -> tuple[str, str]:
    """Host and port of HOST:PORT as HTTP has it: an IPv6 address without its brackets; no port is empty."""
    host, colon, port = netloc.rpartition(":")
    if ":" not in host and colon:
        return host, port
    if not host.endswith("]"):  # there is no port
        host, port = netloc, ""
    return host.strip("[]"), port
