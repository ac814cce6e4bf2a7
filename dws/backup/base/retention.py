"""The rule that decides which backups are kept."""

from collections.abc import Iterable
from datetime import datetime

from msgspec import Struct


class Retention(Struct, frozen=True):
    """How many backups to keep: the `last` ones, and the newest one of so many days, weeks and months.

    Periods are in UTC. Only those that have a backup count, so a pause in backups deletes nothing.
    """

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    def kept(self, backups: Iterable[str]) -> set[str]:
        """Return the names of the backups to keep. The newest one is always among them."""
        names = sorted(backups)
        kept = set(names[-max(self.last, 1) :])
        for count, period in ((self.daily, "%Y-%m-%d"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")):
            if count:
                newest = {datetime.fromisoformat(name).strftime(period): name for name in names}
                kept.update(list(newest.values())[-count:])
        return kept
