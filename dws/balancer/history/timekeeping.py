"""Keeps the times in the catalog right: saves the trusted time, and corrects revisions dated in the future.

The end of a lock is never corrected, because a client may have asked for exactly that date.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from dws.balancer.core.clock import JUMP_S, SAVE_S, Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.history.background import NAMES_PER_STEP, BackgroundWriter
from dws.catalog.catalog import Catalog
from dws.catalog.current_pages import AFTER_FOLDER
from dws.catalog.history_index import latest_time
from dws.catalog.listing import names_from
from dws.protocol.effects import Effects, Log
from dws.protocol.messages import Revision

_WARNING_PAUSE_S: Final = 60.0


class Timekeeping:
    def __init__(
        self, catalog: Catalog, writer: BackgroundWriter, clock: Clock, decisions: CommitQueue, now: float
    ) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._decisions = decisions
        self._save_at = now + SAVE_S
        self._warn_at = -inf
        self._within: tuple[str, Revision] | None = None
        """The page in whose history the search has paused, and the last revision examined."""
        if catalog.totals.time_search is not None:
            # The last corrections of an interrupted search may not have been committed.
            catalog.totals.time_search = ""

    def tick(self, now: float) -> Effects:
        return self._warn(now) + self._save(now) + self._correct(now)

    def _warn(self, now: float) -> Effects:
        if now < self._warn_at or not (text := self._clock.warning(now)):
            return []
        self._warn_at = now + _WARNING_PAUSE_S
        return [Log("warning", text)]

    def _save(self, now: float) -> Effects:
        self._decisions.unsaved_time = self._clock.to_save(now)
        if now < self._save_at or not self._writer.is_ready:
            return []
        self._save_at = now + SAVE_S
        return self._writer.amend({})

    def _correct(self, now: float) -> Effects:
        totals, horizon = self._catalog.totals, self._clock.wall(now) + JUMP_S
        # If even a trusted time lies in the future, the clock may be wrong instead of the revisions.
        if self._clock.is_behind or totals.trusted_at > horizon:
            return []
        if totals.time_search is None and totals.latest_at > horizon:
            totals.time_search, totals.latest_at = "", 0.0
        if totals.time_search is None or not self._writer.is_ready:
            return []
        corrections = self._next_corrections(totals.time_search, horizon)
        return self._writer.amend(corrections) if corrections else []

    def _next_corrections(self, after: str, horizon: float) -> dict[str, list[Revision]]:
        def correct(at: float) -> float:
            return self._clock.corrected(at) if at > horizon else at

        corrections: dict[str, list[Revision]] = {}
        totals, room = self._catalog.totals, self._writer.pages_max
        revisions = self._search(after)
        for name, revision in islice(self._catalog.paced(revisions), NAMES_PER_STEP):
            if latest_time(revision) <= horizon:
                continue
            if not self._writer.is_free(name):
                totals.latest_at = inf  # another search must follow
                continue
            self._catalog.warm([(name, revision.version)])
            corrections.setdefault(name, []).append(_corrected(revision, correct))
            if not (room := room - 1):
                break
        if corrections and totals.time_search is None:
            totals.time_search = AFTER_FOLDER  # the search ends only when its last corrections are durable
        return corrections

    def _search(self, after: str) -> Iterator[tuple[str, Revision]]:
        """Yield the revisions that the search has yet to examine, and note its progress."""
        catalog = self._catalog
        for name in names_from(catalog, "/", after):
            last = self._within[1] if self._within and self._within[0] == name else None
            if last is None and (current := catalog.current.get(name)):
                yield name, current.revision
            for entry in catalog.history.newest_first(name, after=last):
                self._within = name, entry.revision
                yield name, entry.revision
            catalog.totals.time_search, self._within = name, None
        catalog.totals.time_search = self._within = None


def _corrected(revision: Revision, correct: Callable[[float], float]) -> Revision:
    earlier = tuple(replace(it, since=correct(it.since), until=correct(it.until)) for it in revision.earlier)
    return replace(
        revision, since=correct(revision.since), until=correct(revision.until), earlier=earlier,
        dropped_at=correct(revision.dropped_at), noticed_at=correct(revision.noticed_at),
        page_since=revision.page_since and correct(revision.page_since),
    )  # fmt: skip
