"""Topology labels ("places"): paths from the widest failure domain to the narrowest, such as `north/room-2`.

A web server's full label always ends with its advertised host, so two servers on the same host are recognized
as sharing a failure domain without any configuration.
"""

import re
import unicodedata
from typing import Final

from dws.protocol.addresses import host_name
from dws.protocol.limits import PLACE_MAX, PLACE_MAX_PARTS
from patterns.address import is_ipv6, plain_host

_PUNCTUATION: Final = " ._-"


def parse_place(text: str) -> str:
    """Return a topology label in lower case, without empty parts or padding. Raise ValueError if invalid."""
    spelled = unicodedata.normalize("NFC", text.lower())
    parts = [plain_host(part) for each in re.split(r"[/\\]", spelled) if (part := " ".join(each.split()))]
    place = "/".join(parts)
    if len(place) > PLACE_MAX or len(parts) > PLACE_MAX_PARTS:
        raise ValueError(f"place is too long (limit: {PLACE_MAX} characters and {PLACE_MAX_PARTS} parts)")
    for character in "".join(part for part in parts if "%" in part or not is_ipv6(part)):
        if character not in _PUNCTUATION and unicodedata.category(character)[0] not in "LMN":
            raise ValueError(f"invalid character {character!r} in place {text!r} (example: north/room-2)")
    return place


def full_place(configured: str, endpoint: str) -> str:
    """Return a web server's location path: its configured part (`north/room-2`), if any, then its host."""
    host = plain_host(host_name(endpoint.partition("://")[2]))
    return configured if configured.rpartition("/")[2] == host else f"{configured}/{host}".removeprefix("/")


def is_configured(whole: str) -> bool:
    """Return True if a server's location has a part set with --place: `north/host-1`, but not `host-1`."""
    return "/" in whole


def nearness(one: str, other: str) -> int:
    """Return how many leading parts two location paths, such as `north/room-2`, have in common."""
    count = 0
    for mine, theirs in zip(one.split("/"), other.split("/"), strict=False):
        if not mine or mine != theirs:
            break
        count += 1
    return count
