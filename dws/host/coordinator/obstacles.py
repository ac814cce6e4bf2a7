"""Describes what the coordinator is waiting for. There is no I/O."""

from collections.abc import Mapping
from typing import Final

#: Steps fail for this long in normal operation, for example until a new etcd member has started.
QUIET_S: Final = 15.0


class Obstacles:
    """Remembers since when each obstacle has existed, so that only a lasting one is shown with its error."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def describe(self, awaited: Mapping[str, str], now: float) -> str:
        """Return a text that can follow "waiting for". `awaited` maps each obstacle to its error or to ""."""
        self._since = {text: self._since.get(text, now) for text in awaited}
        return ", and for ".join(
            f"{text} ({error})" if error and now >= self._since[text] + QUIET_S else text
            for text, error in awaited.items()
        )
