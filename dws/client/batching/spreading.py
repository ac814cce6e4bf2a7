"""Spreads the pages of an upload over the web servers.

All pages of a batch are stored on the same servers. An upload that need not be atomic is therefore split into
parts, which are batches of their own. The balancer places each part by the servers' upload loads.
"""

from typing import Final

from dws.client.outbox import PutItem
from dws.protocol.limits import MIB
from dws.protocol.messages import ClusterStatus
from dws.protocol.urls import is_rules_file

#: Equally loaded servers are chosen at random, so each needs several parts to get about its share.
_PARTS_PER_SERVER: Final = 4
_PARTS_MAX: Final = 32
_SPLIT_PAGES: Final = 2000
_SPLIT_BYTES: Final = 32 * MIB


class SplitBudget:
    """Decides which batches to split, for an upload that sends one batch after another.

    Only the first few are split. A long upload spreads through its many batches, and parts cost time.
    """

    def __init__(self) -> None:
        self._pages_left = _SPLIT_PAGES
        self._bytes_left = _SPLIT_BYTES

    def take(self, sizes: list[int]) -> bool:
        """Return True if the next batch, whose pages have these sizes, should be split."""
        if len(sizes) < 2 or self._pages_left <= 0 or self._bytes_left <= 0:
            return False
        self._pages_left -= len(sizes)
        self._bytes_left -= sum(sizes)
        return True


def parts_wanted(status: ClusterStatus, copies: int) -> int:
    """Return the number of batches that spread an upload over a cluster. 0 copies stands for its default."""
    servers, copies = len(status.servers), copies or status.copies
    if servers < copies:
        return _PARTS_MAX  # The cluster may be starting, so its size is not known yet.
    return 1 if servers == copies else min(_PARTS_MAX, _PARTS_PER_SERVER * servers)


def governs_others(name: str) -> bool:
    """Return True for a page that decides how other pages are served, such as a `_headers` file."""
    from dws.access.guard_files import guarded_prefix

    return bool(guarded_prefix(name)) or is_rules_file(name)


def split(items: list[PutItem], count: int) -> list[list[PutItem]]:
    """Deal a batch's pages into up to `count` similar parts. A batch with rules for other pages stays whole.

    The smallest part comes first. After a large part, the balancer would put all others on other servers.
    """
    if count == 1 or any(governs_others(item.name) for item in items):
        return [items]
    by_size = sorted(items, key=lambda item: -item.size)
    return [by_size[first::count] for first in reversed(range(min(count, len(items))))]
