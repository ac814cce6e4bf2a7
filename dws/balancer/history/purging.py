"""Purges the versions whose history period has ended.

The period is that of the bucket's current settings, so a change also applies to the versions already kept.
"""

from itertools import islice
from math import inf
from typing import Final

from dws.balancer.core.clock import Clock
from dws.balancer.history.background import BackgroundWriter
from dws.catalog.catalog import Catalog
from dws.protocol.effects import Effects
from dws.protocol.messages import Action, Step

#: The pause after a search that found nothing to purge.
_IDLE_S: Final = 1.0
_FOLDERS_PER_STEP: Final = 100


class Purging:
    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._search_at = -inf
        self._after = ""
        """The top-level folder after which the search continues."""
        self._has_found = False

    def tick(self, now: float) -> Effects:
        """Purge some versions that are due."""
        if now < self._search_at or not self._writer.is_ready:
            return []
        if due := self._catalog.warm(self._due(now)):
            self._has_found = True
        if not self._after:
            self._search_at, self._has_found = now if self._has_found else now + _IDLE_S, False
        steps = [Step(Action.PURGE, name, version) for name, version in due if self._writer.is_free(name)]
        return self._writer.submit([], steps, [], now)

    def _due(self, now: float) -> list[tuple[str, int]]:
        history, limit = self._catalog.history, self._writer.pages_max
        earliest, _ = self._clock.bounds(now)
        due: list[tuple[str, int]] = []
        folders = history.dropping_folders(self._after)
        for folder in islice(self._catalog.paced(folders), _FOLDERS_PER_STEP):
            keep_s = self._catalog.tenants.policy_of(folder).keep_s
            due += history.dropped_before(folder, earliest - keep_s if keep_s else inf, limit - len(due))
            if len(due) == limit:
                return due  # this folder may have more, so the search continues with it
            self._after = folder
        if not any(folders):
            self._after = ""
        return due
