"""Finds the account of an HTTP request, and the app group that owns that account.

Every gateway and every app process must reach the same result, in every release. A change to this module
would move accounts away from their data.
"""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

from dws.errors import BadRequest
from dws.protocol.messages import AppRequest

if TYPE_CHECKING:
    from patterns.rendezvous import Rendezvous

_TOKEN: Final = r"[\w!#$%&'*+.^`|~-]{1,100}"
_NAME_PATTERNS: Final = {"header": _TOKEN, "cookie": _TOKEN, "query": r"[\w.:$~\[\]-]{1,100}"}


def checked_hash_by(text: str) -> str:
    """Normalize `header:NAME`, `cookie:NAME` or `query:NAME`. Raise ValueError for anything else."""
    source, _, name = (part.strip() for part in text.partition(":"))
    source = source.lower()
    if source not in _NAME_PATTERNS or not re.fullmatch(_NAME_PATTERNS[source], name, re.ASCII):
        raise ValueError(
            f"expected header:NAME, cookie:NAME or query:NAME, such as header:X-Account, got {text[:80]!r}"
        )
    return f"{source}:{name.lower() if source == 'header' else name}"


def group_of(request: AppRequest, hash_by: str, groups: tuple[str, ...]) -> str:
    """Return the group that owns a request's account, or "" if the request names no account.

    Raises BadRequest if it names accounts of several groups, because an app might act on any of them.
    """
    owners = (owner_of(account, groups) for account in set(_accounts(request, hash_by)) if account)
    first = next(owners, "")
    if any(other != first for other in owners):
        raise BadRequest(f"the request has conflicting values for {hash_by}; send only one")
    return first


def owner_of(account: bytes, groups: tuple[str, ...]) -> str:
    return _rendezvous(groups).owner(account)


@lru_cache(maxsize=256)
def _rendezvous(groups: tuple[str, ...]) -> "Rendezvous":
    # Imported on demand, because hashlib would load OpenSSL into every node.
    from patterns.rendezvous import Rendezvous

    return Rendezvous(dict.fromkeys(groups, 1.0))


def _accounts(request: AppRequest, hash_by: str) -> Iterable[bytes]:
    source, _, name = hash_by.partition(":")
    if source == "header":
        return _header_values(request, name)
    wanted = name.encode()
    if source == "cookie":
        pairs = (it.partition(b"=") for it in b";".join(_header_values(request, "cookie")).split(b";"))
        return (unquote_to_bytes(it.strip().strip(b'"')) for key, _, it in pairs if key.strip() == wanted)
    fields = (it.partition(b"=") for it in request.query.encode("latin-1").replace(b"+", b" ").split(b"&"))
    return (unquote_to_bytes(value) for key, _, value in fields if unquote_to_bytes(key) == wanted)


def _header_values(request: AppRequest, name: str) -> Iterator[bytes]:
    return (value.encode("latin-1").strip() for key, value in request.headers if key == name)
