"""Recognizes, by their names alone, the files that visitors get only if their owner has named them.

A stored file is named by a flag in its metadata. The flag holds a hash of the file's name, so it has no
effect on a moved or copied file. No S3 metadata and no HTTP header is stored under the flag's key.
"""

import re
from typing import Final

from blake3 import blake3

from dws.protocol.messages import Record

_HIDDEN: Final = re.compile(
    r"""
    /\.(?!well-known(/|\Z)|z(array|attrs|group|metadata)(\.(gz|br|zst))?\Z)
    | (
        \.(?<!example\.)(?<!sample\.)(?<!template\.)(env(\.local|\.prod|\.production)?|tfstate|ppk|p12|pfx)
        | /(
            id_(rsa|dsa|ecdsa|ed25519)([-_](?![\w-]*pub)[\w-]+)?
            | ssh_host_\w+_key
            | (privkey\d*|private([-_.]?key)?)\.(pem|key) | key\.pem | (server|tls|master)\.key
        )
    )(\.(gz|br|zst|bak|backup|old|orig)|~){0,2}\Z
    """,
    re.IGNORECASE | re.VERBOSE,
)
#: The same expression in the syntax of JavaScript.
BROWSER_PATTERN: Final = "".join(_HIDDEN.pattern.split()).replace(r"\Z", "$")
_NAMED: Final = "dws-named"


def is_hidden(path: str) -> bool:
    """Return True for a hidden file, a file in a hidden folder, and a file with the name of a credential.

    The path starts with a slash. Compressed copies and backup copies count like their originals.
    """
    return _HIDDEN.search(path) is not None


def naming(name: str) -> dict[str, str]:
    """Return the metadata with which visitors get the page `name` although it is hidden."""
    return {_NAMED: blake3(name.encode()).hexdigest(16)}


def is_named(record: Record) -> bool:
    """Return True if the owner has published this page by `--include-hidden` or `--allow-secret`."""
    return naming(record.name).items() <= record.extra.items()
