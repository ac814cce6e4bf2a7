"""The two forms of an access key's bearer token: `dwskey:ID:SECRET` and `ID:SECRET`."""

import re
from typing import Final

from dws.primitives.pasted import bare_credential

#: Marks a token as one of dws, for proxies and for secret scanners.
TOKEN_PREFIX: Final = "dwskey:"
_START: Final = re.compile(r"[\w.@+-]+:", re.ASCII)


def key_in_token(token: str) -> tuple[str, str] | None:
    """Return the id and the secret in a token of either form, or None for any other token.

    Without the prefix, the token may also be one of an application.
    """
    key_id, _, secret = token.removeprefix(TOKEN_PREFIX).partition(":")
    return (key_id, secret) if _START.match(token) else None


def full_token(text: str) -> str:
    """Return a pasted token as clients send it: an access key's token always has the prefix."""
    token = bare_credential(text)
    return TOKEN_PREFIX + token.removeprefix(TOKEN_PREFIX) if key_in_token(token) else token
