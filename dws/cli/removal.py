"""The pages that one `dws rm` removes, and the order in which it removes them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from dws.cli import output, released
from dws.cli.packed_list import PackedList
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.limits import BATCH_MAX_PAGES
from dws.names import is_in_releases
from dws.sdk.write_order import protects_pages

if TYPE_CHECKING:
    from dws.sdk.client import Client


class Removal:
    """Distinct page names, in an order that is safe if the removal is interrupted.

    Ordinary pages come first, while a release still hides them. Each site's release state precedes the files
    that it refers to. Access-control pages come last.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self._stages: defaultdict[int, PackedList[str]] = defaultdict(lambda: PackedList(list[str]))
        for name in names:
            self._stages[_stage(name)].append(name)

    def __len__(self) -> int:
        return sum(map(len, self._stages.values()))

    def __iter__(self) -> Iterator[str]:
        for stage in sorted(self._stages):
            yield from self._stages[stage]

    def run(self, session: Session, client: "Client") -> int:
        """Remove the pages in atomic batches, and return how many of them existed."""
        removed = 0
        with ProgressBar("remove", len(self)) as bar:
            for names in output.grouped(self, BATCH_MAX_PAGES):
                removed += client.remove(names, **session.timeout_options()).removed
                bar.advance(len(names))
        return removed


def _stage(name: str) -> int:
    if protects_pages(name):
        return 3
    if not is_in_releases(name):
        return 0
    return 1 if released.is_state(name) else 2
