"""Catalog changes that the balancer makes on its own, such as removing expired pages."""

from collections.abc import Mapping, Sequence
from typing import Final

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.versions import VersionCounter
from dws.balancer.history.planner import SAFE_PAGES, HistoryPlanner
from dws.balancer.members.membership import Members
from dws.catalog.catalog import Catalog
from dws.protocol.effects import Effects, Log
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import Revision, Step
from dws.stores.interface import Decision, PageChange

#: The most pages that a background task examines in one tick.
NAMES_PER_STEP: Final = 1_000


class BackgroundWriter:
    """Submits the changes of one background task, one at a time, under the same rules as a client's."""

    def __init__(
        self, catalog: Catalog, members: Members, decisions: CommitQueue, planner: HistoryPlanner,
        versions: VersionCounter,
    ) -> None:  # fmt: skip
        self._catalog = catalog
        self._members = members
        self._decisions = decisions
        self._planner = planner
        self._versions = versions
        self._last = 0

    @property
    def is_ready(self) -> bool:
        """False while the previous change is being written, or the catalog may be outdated."""
        is_current = self._members.behind is None and self._members.doubt() is None
        return is_current and self._last <= self._decisions.durable

    @property
    def pages_max(self) -> int:
        """The most pages that one change may affect."""
        return SAFE_PAGES if self._planner.is_used else BATCH_MAX_PAGES

    def is_free(self, name: str) -> bool:
        """Return True if no write to the page is pending. Only such a page may be changed."""
        return self._decisions.unwritten(name) is None

    def submit(self, removes: list[str], steps: Sequence[Step], done: Effects, now: float) -> Effects:
        """Commit the removals and steps, if there are any. `done` is emitted once they are visible."""
        if not (removes or steps):
            return []
        # A delete marker needs a version.
        decision = Decision(
            0, bytes(16), self._versions.next() if self._planner.is_used else 0, [], removes, 0.0
        )
        if error := self._planner.plan(decision, now, steps=steps):
            return [Log("error", f"a background change of the catalog was refused: {error.text}")]
        return self._commit(decision, done)

    def amend(self, revisions: Mapping[str, list[Revision]]) -> Effects:
        """Commit new times for some revisions, by page name. Like any change, this saves the time."""
        decision = Decision(0, bytes(16), 0, [], [], 0.0)
        for name, amended in revisions.items():
            current, _ = self._catalog.visible(name) or (0, b"")
            decision.history.append(PageChange(name, current, amended, []))
        return self._commit(decision, [])

    def _commit(self, decision: Decision, done: Effects) -> Effects:
        def persisted(number: int, now: float) -> Effects:
            self._catalog.apply(decision, (), now)
            return done

        self._last, effects = self._decisions.submit(decision, persisted)
        return effects
