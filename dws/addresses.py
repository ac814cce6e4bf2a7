"""Validation and parsing of endpoints and host names. Nothing here resolves names or opens sockets.

Every endpoint is validated here, whether it comes from a flag, a file, `dws.connect` or another node. libzmq
accepts too much and fails silently when it connects later, and other libraries each raise a different
exception for an invalid port.
"""

import re
from typing import Final

PORT_MAX: Final = 65_535
EXAMPLE: Final = "tcp://127.0.0.1:5600"

_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_ENDPOINT: Final = re.compile(r"([a-z]+)://(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,9})", re.ASCII)


def endpoint_error(text: str, schemes: tuple[str, ...] = ("tcp",), ports: int = 1) -> str | None:
    """Return an error message if `text` is not a valid SCHEME://HOST:PORT endpoint, otherwise None. `ports`
    is the number of consecutive ports, starting at PORT, that must be in the valid range."""
    match = _ENDPOINT.fullmatch(text)
    if match is None or match[1] not in schemes:
        return f"{text!r} is not an endpoint; expected a value such as {EXAMPLE.replace('tcp', schemes[0])}"
    if match[1] == "tcp" and (error := host_error(match[2])):
        return error
    max_port = PORT_MAX + 1 - ports
    if not 1 <= int(match[3]) <= max_port:
        why = f", because the next {ports - 1} ports are also used" if ports > 1 else ""
        return f"{text!r} has an invalid port: expected 1 to {max_port}{why}"
    return None


def split_list(text: str) -> list[str]:
    """Return the unique, non-empty items of a comma-separated list, or the whole text if there are none."""
    return list(dict.fromkeys(filter(None, map(str.strip, text.split(","))))) or [text]


def endpoints_error(text: str) -> str | None:
    """Return an error message that names each invalid endpoint in a comma-separated list, or None."""
    return "; ".join(filter(None, map(endpoint_error, split_list(text)))) or None


def host_error(host: str) -> str | None:
    """Return an error message if `host` is an IPv6 address or includes a port, otherwise None."""
    if host.startswith("[") or host.count(":") > 1:
        return f"{host} is an IPv6 address, but nodes support only IPv4"
    return f"{host!r} must not include a port; specify the port separately" if ":" in host else None


def host_port(endpoint: str) -> tuple[str, int]:
    """Return the host and port of a valid endpoint."""
    _, _, netloc = endpoint.partition("://")
    host, _, port = netloc.rpartition(":")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Return True for `localhost` and 127.x.x.x. Other names are not resolved, and count as remote."""
    return host == "localhost" or host.startswith("127.")


def host_name(netloc: str) -> str:
    """Return the host of HOST:PORT normalized for comparison: in lower case and without the port."""
    name = netloc.strip().lower()
    if name.startswith("["):
        return name[1:].partition("]")[0]
    # An IPv6 address without brackets has no port.
    return (name if name.count(":") > 1 else name.partition(":")[0]).removesuffix(".")


def origin_of(scheme: str, netloc: str) -> str:
    """Return the origin for HOST:PORT as browsers write it, omitting the scheme's default port."""
    return f"{scheme}://{netloc.removesuffix(_DEFAULT_PORTS.get(scheme, '/'))}"


def split_netloc(netloc: str) -> tuple[str, str]:
    """Split HOST:PORT into the host (without IPv6 brackets) and the port, which is "" if absent."""
    host, colon, port = netloc.rpartition(":")
    if ":" not in host and colon:
        return host, port
    if not host.endswith("]"):  # there is no port
        host, port = netloc, ""
    return host.strip("[]"), port
