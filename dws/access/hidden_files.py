"""Recognizes, by their names alone, the files that visitors get only if their owner has named them."""

import re
from typing import Final

_HIDDEN: Final = re.compile(
    r"/\.(?!well-known/|z(?:array|attrs|group|metadata)\Z)|(?:\.env|/id_(?:rsa|dsa|ecdsa|ed25519))\Z",
    re.IGNORECASE,
)


def is_hidden(path: str) -> bool:
    """Return True for a hidden file, a file in a hidden folder, and a file with the name of a credential."""
    return _HIDDEN.search(path) is not None
