"""The rule that decides which backups are kept."""

from collections.abc import Iterable
from datetime import datetime

from msgspec import Struct


class Retention(Struct, frozen=True):
    """How many backups to keep: the `last` ones, and the newest one of so many days, weeks and months.

    Periods are in UTC. Only those that have a backup count, so a pause in backups deletes nothing.
    The backup named `all_until`, and all earlier ones, are kept too.
    """

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    all_until: str = ""

    def kept(self, backups: Iterable[str]) -> set[str]:
        """Return the names of the backups to keep. The newest one is always among them."""
        names = sorted(backups)
        kept = set(names[-max(self.last, 1) :]) | {name for name in names if name <= self.all_until}
        for count, period in ((self.daily, "%Y-%m-%d"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")):
            if count:
                newest = {datetime.fromisoformat(name).strftime(period): name for name in names}
                kept.update(list(newest.values())[-count:])
        return kept
