"""The name of a new host."""

import re
import socket
from typing import Final

from dws.errors import ConfigError

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def host_name(given: str) -> str:
    """Return `given`, or else the first label of the machine's name. Raise ConfigError if it is invalid."""
    name = given or socket.gethostname().partition(".")[0]
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"invalid host name {name!r}: pass --name with up to 64 letters, digits, dots, hyphens or"
            " underscores"
        )
    return name
