"""The pages that one `dws rm` removes, and the order in which it removes them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING

from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.primitives.grouping import grouped
from dws.primitives.packed_list import PackedList
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.names import page_key
from dws.protocol.namespace import RELEASES, kind_of
from dws.protocol.releases import is_state
from dws.sdk.write_order import protects_pages

if TYPE_CHECKING:
    from dws.sdk.client import Client


class Removal:
    """Distinct page names, which `run` removes in an order that is safe if the removal is interrupted.

    Ordinary pages come first, while a release still hides them. Each site's release state precedes the files
    that it refers to. Access-control pages come last.

    Within each of these stages, pages are removed in the order of their storage keys. A batch then changes a
    few adjacent blocks of the balancer's catalog, instead of one block per page.
    """

    def __init__(self, names: Iterable[str]) -> None:
        # The pages are split by stage and by the first byte of their key, so that each part is quick to sort.
        self._parts: dict[tuple[int, int], PackedList[str]] = defaultdict(lambda: PackedList(list[str]))
        for name in names:
            self._parts[_stage(name), page_key(name)[0]].append(name)

    def __len__(self) -> int:
        return sum(map(len, self._parts.values()))

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._parts.values())

    def run(self, session: Session, client: "Client") -> int:
        """Remove the pages in atomic batches, and return how many of them existed."""
        removed = 0
        ordered = (name for part in sorted(self._parts) for name in sorted(self._parts[part], key=page_key))
        with ProgressBar("remove", len(self)) as bar:
            for names in grouped(ordered, BATCH_MAX_PAGES):
                removed += client.remove(names, **session.timeout_options()).removed
                bar.advance(len(names))
        return removed


def _stage(name: str) -> int:
    if protects_pages(name):
        return 3
    if kind_of(name) not in RELEASES:
        return 0
    return 1 if is_state(name) else 2
