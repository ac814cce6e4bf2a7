"""Asks a gateway whether it accepts a token."""

from dws.errors import NotAllowed


def is_admin_token(url: str, token: str) -> bool:
    """Return whether a valid token may manage the cluster. Raise DwsError if it is invalid or unchecked."""
    # Imported late, because commands that connect directly need neither TLS nor WebSockets.
    from dws.sdk.tunnel.handshake import NotAnAdmin, Opener

    try:
        Opener(url, token).open().socket.close()
    except NotAnAdmin:
        return False
    return True


def is_rejected(url: str, token: str) -> bool:
    try:
        is_admin_token(url, token)
    except NotAllowed:
        return True
    return False
