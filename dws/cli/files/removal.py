"""The pages that one `dws rm` removes, and the order in which it removes them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain

from dws.access.exposure import stage_of
from dws.bulk.undo.publication import check_unpublished
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.errors import IntegrityError, NotFound, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.primitives.packed_list import PackedList
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.names import page_key, site_of
from dws.protocol.releases import read_state, state_name
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete


def check_hidden_files(client: Client, releases_folder: str) -> None:
    """Raise Refused if removing a site's releases, but not its plain files, would publish private ones."""
    site = site_of(f"{releases_folder}/")
    try:
        state = read_state(client.get(state_name(site)))
    except NotFound:
        return
    except (IntegrityError, Refused, Unavailable):
        state = None  # A damaged state hides all files too.
    if state is None or state.hides_pages:
        complete(check_unpublished(calls_of(client), f"{site}/", {}, state=state))


class Removal:
    """Distinct page names, which `run` removes in an order that is safe if the removal is interrupted.

    Within each stage, pages are removed in the order of their storage keys. A batch then changes a
    few adjacent blocks of the balancer's catalog, instead of one block per page.
    """

    def __init__(self, names: Iterable[str]) -> None:
        # The pages are split by stage and by the first byte of their key, so that each part is quick to sort.
        self._parts: dict[tuple[int, int], PackedList[str]] = defaultdict(lambda: PackedList(list[str]))
        for name in names:
            self._parts[stage_of(name, is_removal=True), page_key(name)[0]].append(name)

    def __len__(self) -> int:
        return sum(map(len, self._parts.values()))

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._parts.values())

    def run(self, session: Session, client: Client) -> int:
        """Remove the pages in atomic batches, and return how many of them existed."""
        removed = 0
        ordered = (name for part in sorted(self._parts) for name in sorted(self._parts[part], key=page_key))
        with ProgressBar("remove", len(self)) as bar:
            for names in grouped(ordered, BATCH_MAX_PAGES):
                removed += client.remove(names, **session.timeout_options()).removed
                bar.advance(len(names))
        return removed
