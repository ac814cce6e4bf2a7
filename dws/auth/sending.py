"""The checks that a client makes before it sends a token to a gateway."""

import os
from collections import deque
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from dws.errors import ConfigError
from dws.primitives.pasted import bare_credential
from dws.protocol.public_names import is_local_name

#: The gateways that this process has warned of. One command may open several connections.
_warned: Final[deque[str]] = deque(maxlen=100)


def is_on_this_computer(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return is_local_name(host)


def is_remote_http(url: str) -> bool:
    """Return True if requests to `url` leave this computer unencrypted."""
    return urlsplit(url).scheme == "http" and not is_on_this_computer(url)


def take_http_warning(url: str) -> str:
    """Return the warning for sending a token to `url`, or "" if it is safe or the warning was taken."""
    address = urlsplit(url).netloc.rpartition("@")[2]
    if not is_remote_http(url) or address in _warned:
        return ""
    _warned.append(address)
    return (
        f"the token goes to {address} over plain HTTP, so anyone on the way can read it; use https://, or"
        " set DWS_ALLOW_HTTP=1 inside a VPN"
    )


def token_to_send(url: str, text: str) -> str:
    """Return the token in `text`, and log a warning if it will travel unencrypted. Raises ConfigError."""
    token = bare_credential(text)
    if not (token.isascii() and token.isprintable()):
        raise ConfigError(
            "the token contains a line break or another invalid character; give only the value of DWS_TOKEN"
            " from `dws access-key create`, or the line that `dws token` prints"
        )
    allows_http = os.environ.get("DWS_ALLOW_HTTP", "").lower() in ("1", "true", "yes")
    if token and not allows_http and (warning := take_http_warning(url)):
        import logging  # loaded on demand, for a faster start

        logging.getLogger("dws.auth").warning(warning)
    return token
