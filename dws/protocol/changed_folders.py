"""A bounded summary of catalog changes, which both ends of a lease use when the names are too many.

It keeps bulk work in one bucket from invalidating the cached lookups of all others.
"""

from collections.abc import Iterable

from dws.protocol.limits import HELD_MAX_FOLDERS


class ChangedFolders:
    """The number of the last change in each top-level folder. Any may have changed up to `decision`."""

    def __init__(self, decision: int) -> None:
        self._changed: dict[str, int] = {}
        self._all_changed = decision

    def note(self, names: Iterable[str], decision: int) -> None:
        """Record a change to these pages or top-level folders."""
        changed = self._changed
        for folder in dict.fromkeys(map(_top_prefix, names)):
            changed[folder] = max(changed.pop(folder, 0), decision)
            if len(changed) > HELD_MAX_FOLDERS:
                self._all_changed = max(self._all_changed, changed.pop(next(iter(changed))))

    def last_change(self, name: str) -> int:
        """Return the number of the last change that may concern a page."""
        return max(self._changed.get(_top_prefix(name), 0), self._all_changed)

    def since(self, decision: int) -> list[str] | None:
        """Return the folders with a later change than `decision`, or None if they are not known."""
        if decision < self._all_changed:
            return None
        return [folder for folder, last in self._changed.items() if last > decision]


def _top_prefix(name: str) -> str:
    """Return `/shop/` for `/shop/a/b.html`, and `/` for a top-level file."""
    return name[: name.find("/", 1) + 1] or "/"
