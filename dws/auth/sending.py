"""The checks that a client makes before it sends a token to a gateway."""

import os
from collections import deque
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from dws.auth.profiles import load_profiles
from dws.errors import ConfigError, ErrorReason
from dws.primitives.key_tokens import full_token
from dws.protocol.addresses import is_local_name

#: The addresses that `allow_http` was given. One command may open several connections.
_allowed: Final[deque[str]] = deque(maxlen=100)


def is_on_this_computer(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return is_local_name(host)


def is_remote_http(url: str) -> bool:
    """Return True if requests to `url` leave this computer unencrypted."""
    return urlsplit(url).scheme == "http" and not is_on_this_computer(url)


def allow_http(url: str) -> None:
    """Let this process send secrets to `url` unencrypted, because a flag or dws.toml says so."""
    _allowed.append(_address(url))


def check_encrypted(url: str, secret: str = "the token", remedy: str = "https://") -> None:
    """Raise ConfigError if a secret would leave this computer over plain HTTP without the user's consent."""
    is_allowed = os.environ.get("DWS_ALLOW_HTTP", "").lower() in ("1", "true", "yes")
    if is_remote_http(url) and not (is_allowed or _address(url) in _allowed):
        raise ConfigError(
            f"{secret} would go to {_address(url)} over plain HTTP, where anyone on the way can read it; use"
            f" {remedy}, or set DWS_ALLOW_HTTP=1 inside a VPN",
            reason=ErrorReason.SECRET,
        )


def _is_saved(url: str, token: str) -> bool:
    return any(it.url == url.rstrip("/") and it.token == token for it in load_profiles().logins.values())


def _address(url: str) -> str:
    return urlsplit(url).netloc.rpartition("@")[2]


def token_to_send(url: str, text: str) -> str:
    """Return the token in `text`. Raise ConfigError if it is invalid, or must not go to `url`."""
    token = full_token(text)
    if not (token.isascii() and token.isprintable()):
        raise ConfigError(
            "the token contains a line break or another invalid character; give only the value of DWS_TOKEN"
            " from `dws access-key create`, or the line that `dws token` prints"
        )
    # `dws login` saves a token for such a URL only with the user's consent.
    if token and is_remote_http(url) and not _is_saved(url, token):
        check_encrypted(url)
    return token
