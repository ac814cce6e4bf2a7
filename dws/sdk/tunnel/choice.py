"""Decides from a client's arguments whether it uses the tunnel."""

from typing import TYPE_CHECKING

from dws.auth.profiles import saved_token
from dws.errors import ConfigError, NotAllowed
from dws.protocol.addresses import is_http_url, parse_origin

if TYPE_CHECKING:
    from dws.sdk.tunnel.bridge import Bridge


def bridge_for(address: str, token: str | None, *, has_key: bool) -> "Bridge | None":
    """Return a bridge if `address` is a gateway's URL. Raises DwsError if the credential does not fit."""
    if not is_http_url(address):
        if token:
            raise ConfigError("a token works only with a gateway's URL, such as https://dws.example.org")
        return None
    if any(mark in address for mark in "@?#"):  # the URL is not quoted, because it may hold a token
        raise ConfigError("a gateway's URL must have no user, password or query; pass the token as `token`")
    try:
        url = parse_origin(address)
    except ValueError as error:
        raise ConfigError(f"invalid gateway URL: {error}") from None
    if has_key:
        raise ConfigError(f"a client key does not work with {url}; pass an admin access key as `token`")
    if not (token := (saved_token(url) if token is None else token).strip()):
        raise NotAllowed(f"{url} requires an admin access key; pass it as `token`, or run `dws login {url}`")
    from dws.sdk.tunnel.bridge import Bridge  # other clients need neither TLS nor WebSockets

    return Bridge(url, token)
