"""Keeps the times in the catalog right: saves the trusted time, and corrects revisions dated in the future.

The end of a lock is never corrected, because a client may have asked for exactly that date.
"""

from collections.abc import Callable
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from dws.balancer.core.clock import JUMP_S, SAVE_S, Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.history.background import NAMES_PER_STEP, BackgroundWriter
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.history_index import latest_time
from dws.balancer.metadata.version_listing import names_from, revisions_of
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
        names = names_from(self._catalog, "/", after)
        for name in islice(self._catalog.paced(names), NAMES_PER_STEP):
            revisions = revisions_of(self._catalog, name)
            future = list(islice((it for it in revisions if latest_time(it) > horizon), room))
            if future and self._writer.is_free(name):
                self._catalog.warm([(name, it.version) for it in future])
                corrections[name] = [_corrected(it, correct) for it in future]
                room -= len(future)
            elif future:
                totals.latest_at = inf  # another search must follow
            if not room:
                return corrections  # this page may have more, so the search continues with it
            totals.time_search = name
        if not (corrections or any(names)):
            totals.time_search = None
        return corrections


def _corrected(revision: Revision, correct: Callable[[float], float]) -> Revision:
    earlier = tuple(replace(it, since=correct(it.since), until=correct(it.until)) for it in revision.earlier)
    return replace(
        revision, since=correct(revision.since), until=correct(revision.until), earlier=earlier,
        dropped_at=correct(revision.dropped_at), noticed_at=correct(revision.noticed_at),
        page_since=revision.page_since and correct(revision.page_since),
    )  # fmt: skip
