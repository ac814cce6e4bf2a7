"""Where a server or a reader is: a path from the widest area to the narrowest, such as `north/room-2`.

What lives here: how a place is written, and how near two are. What must not: what follows from that
(balancer/spread.py for copies, balancer/lookup.py for readers).

A web server's whole place ends with the host that it announces, whatever else was said. So two servers on one
machine are known to be together without any setting.
"""

import re
import unicodedata
from typing import Final

from dws.addresses import host_name
from dws.limits import PLACE_MAX, PLACE_MAX_PARTS

_PUNCTUATION: Final = " ._-"


def parse_place(text: str) -> str:
    """As it is compared and shown: in lower case, without empty parts or spaces around them. Empty: none.
    Raises ValueError."""
    spelled = unicodedata.normalize("NFC", text.lower())
    parts = [part for each in re.split(r"[/\\]", spelled) if (part := " ".join(each.split()))]
    place = "/".join(parts)
    if len(place) > PLACE_MAX or len(parts) > PLACE_MAX_PARTS:
        raise ValueError(f"a place has at most {PLACE_MAX} characters in {PLACE_MAX_PARTS} parts")
    for character in "".join(parts):
        if character not in _PUNCTUATION and unicodedata.category(character)[0] not in "LMN":
            raise ValueError(f"{text!r} is not a place, such as north/room-2: it has {character!r}")
    return place


def whole_place(said: str, endpoint: str) -> str:
    """Of a web server that was given this place, or none, and announces this endpoint."""
    host = host_name(endpoint.partition("://")[2])
    return said if said.rpartition("/")[2] == host else f"{said}/{host}".removeprefix("/")


def is_said(whole: str) -> bool:
    """Whether a web server's whole place is more than its host."""
    return "/" in whole


def nearness(one: str, other: str) -> int:
    """How many parts two places have in common, from the widest on."""
    count = 0
    for mine, theirs in zip(one.split("/"), other.split("/"), strict=False):
        if not mine or mine != theirs:
            break
        count += 1
    return count
