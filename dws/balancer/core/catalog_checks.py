"""Asks for the full checks of the catalog that must pass before a missing entry justifies a deletion."""

from collections.abc import Callable

from dws.balancer.core.events import CheckCatalog, HurryCheck
from dws.protocol.effects import Effects


class CatalogChecks:
    """Runs one check at a time, and numbers the checks from 1.

    `is_confirmed` returns False while other balancers are running, but none has the same entries.
    Without it no check ever passes, so only the deletions that need no check go ahead.
    """

    def __init__(self, is_confirmed: Callable[[], bool] = lambda: False) -> None:
        self.is_confirmed = is_confirmed
        self._requested = self._begun = self._hurried = self._passed = 0

    def request(self) -> int:
        """Ask for a check that begins after this call, and return its number."""
        self._requested = self._begun + 1
        return self._requested

    def has_passed(self, number: int) -> bool:
        """Return True if a deletion that waits for this check may go ahead. 0 stands for no check."""
        return not number or (number <= self._passed and self.is_confirmed())

    def poll(self) -> Effects:
        if self._passed == self._begun < self._requested:
            self._begun += 1
            return [CheckCatalog()]
        return []

    def hurry(self) -> Effects:
        """Have the pending check begin without delay, because a client waits for it."""
        if self._begun in (self._passed, self._hurried):
            return []
        self._hurried = self._begun
        return [HurryCheck()]

    def passed(self) -> Effects:
        self._passed = self._begun
        return self.poll()
