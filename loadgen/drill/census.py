"""What the balancer's status says of copies, and the same figures by the web servers' own word.

What lives here: both, and whether they agree. What must not: when that is asked (region_faults.py), and
whether a copy has the right bytes (readback.py).

Of the balancer the count takes the names and versions of pages alone. Every server is asked for every page.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import NamedTuple

import msgspec

from dws.protocol.limits import CHUNK_BYTES, LOCATE_MAX_NAMES
from dws.protocol.messages import ClusterStatus
from loadgen.connecting import connect
from loadgen.drill.readback import Reader
from patterns.zeromq import interrupts


class Census(NamedTuple):
    """Pages: by their live copies; with too few, but one; with enough, which are all in one region."""

    none: int
    one: int
    two: int
    more: int
    missing: int
    too_near: int

    def __str__(self) -> str:
        copies = f"{self.none}/{self.one}/{self.two}/{self.more}"
        return (
            f"{copies} pages with 0/1/2/3+ copies, {self.missing} to repair, {self.too_near} in only one "
            "region"
        )

    def is_between(self, before: "Census", after: "Census") -> bool:
        """Counting takes time, in which copies come and go. Where none did, all three must be the same."""
        return all(min(ends) <= own <= max(ends) for own, *ends in zip(self, before, after, strict=True))


def as_told(told: ClusterStatus) -> Census:
    none, one, two, more = told.page_copies
    return Census(none, one, two, more, told.repair.missing, told.separation.too_near)


def as_held(pages: Iterable[list[str]], wanted: int) -> Census:
    """pages: of each, the region of every copy."""
    by_copies: Counter[int] = Counter()
    missing = too_near = 0
    for regions in pages:
        by_copies[min(len(regions), 3)] += 1
        missing += 0 < len(regions) < wanted
        too_near += len(regions) >= wanted and len(set(regions)) == 1
    return Census(by_copies[0], by_copies[1], by_copies[2], by_copies[3], missing, too_near)


def count(endpoint: str, regions: Mapping[int, str], wanted: int) -> Census:
    """regions: of the servers that are to be asked, by number. Raises NotFound if a page goes meanwhile."""
    with connect(endpoint) as client:
        names = [record.name for record in client.list()]
    held: dict[str, list[str]] = {name: [] for name in names}
    with closing(Reader(endpoint)) as reader:
        for first in range(0, len(names), LOCATE_MAX_NAMES):
            # Of a large page the beginning shows that it is there.
            pages = [
                msgspec.structs.replace(page, size=min(page.size, CHUNK_BYTES + 1))
                for page in reader.locate(names[first : first + LOCATE_MAX_NAMES])
            ]
            for server, region in regions.items():
                interrupts.check()
                for name, data in reader.read(server, pages).items():
                    if data is not None:
                        held[name].append(region)
    return as_held(held.values(), wanted)
