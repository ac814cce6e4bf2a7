"""The rule that decides which backups are kept."""

from collections.abc import Callable, Iterable
from datetime import datetime
from itertools import pairwise
from typing import Final

from msgspec import Struct

from dws.primitives.stored_times import is_misdated

#: If the gap before the newest backup is longer than this, the clock may have jumped ahead.
PAUSE_MAX_S: Final = 62 * 86_400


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

    def kept(
        self, backups: Iterable[str], time_of: Callable[[str], datetime] = datetime.fromisoformat
    ) -> set[str]:
        """Return the names of the backups to keep. The newest one is always among them."""
        names = sorted(backups)
        kept = set(names[-max(self.last, 1) :]) | {name for name in names if name <= self.all_until}
        times = {name: time_of(name) for name in names} if self.daily or self.weekly or self.monthly else {}
        jumps = _count_jumps([at.timestamp() for at in times.values()])
        for count, period in ((self.daily, "%Y-%m-%d"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")):
            if count:
                newest = {at.strftime(period): name for name, at in times.items()}
                # A backup with a wrong date takes up a slot, so keep an extra one for each clock jump.
                kept.update(sorted(newest.values())[-count - min(jumps, count) :])
        return kept


def _count_jumps(times: list[float]) -> int:
    """Return the number of backward clock jumps between backups, plus one if the last gap is very long."""
    may_be_ahead = len(times) > 1 and is_misdated(times[-1], times[-2], PAUSE_MAX_S)
    return sum(is_misdated(earlier, later) for earlier, later in pairwise(times)) + may_be_ahead
