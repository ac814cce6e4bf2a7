"""The changes that bring pages back to an earlier time, and the order in which they are made.

A large undo takes many batches and may be interrupted. The order keeps every intermediate state safe: a page
that needs a password never exists without its `_headers` file, and a site's list of releases never names
files that are missing.
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Final

from msgspec import Struct

from dws.messages import Action, PageVersion, Step
from dws.names import is_in_releases, site_of
from dws.releases import FENCE, state_name
from dws.sdk.write_order import is_headers_file

#: The most changes in one batch. With the longest names and histories, this many fit in a catalog update.
_BATCH_CHANGES: Final = 500
_STATE: Final = state_name("")


class UndoKind(StrEnum):
    RESTORE = "restore"  # the page was removed since
    REVERT = "revert"  # the page was replaced since
    REMOVE = "remove"  # the page did not exist then


class UndoChange(Struct, frozen=True, gc=False):
    """One page that an undo changes.

    Attributes:
        version: The version that becomes current, or 0 if the page is removed.
        current: The version that is current before the undo, or 0.
        size_bytes: The size of `version`, or for a removal, of `current`.
    """

    name: str
    version: int
    current: int
    size_bytes: int

    @property
    def kind(self) -> UndoKind:
        if not self.version:
            return UndoKind.REMOVE
        return UndoKind.REVERT if self.current else UndoKind.RESTORE


def change_for(found: PageVersion) -> UndoChange:
    """Return the change for an entry of the view CHANGED."""
    assert found.record is not None
    version = 0 if found.version == found.current else found.version
    return UndoChange(found.name, version, found.current, found.record.size)


def fences_for(changes: Iterable[UndoChange]) -> set[str]:
    """Return the fence pages of the sites whose releases are affected. See dws/deploy/store.py."""
    return {site_of(each.name) + FENCE for each in changes if is_in_releases(each.name)}


def batches_of(changes: Iterable[UndoChange], fences: Mapping[str, int]) -> Iterator[tuple[int, list[Step]]]:
    """Yield (number of changes, steps) in a safe order. `fences` has the version of each site's fence."""
    ordered = sorted(changes, key=_stage)
    for start in range(0, len(ordered), _BATCH_CHANGES):
        some = ordered[start : start + _BATCH_CHANGES]
        checks = [Step(Action.CHECK, name, condition=fences[name]) for name in sorted(fences_for(some))]
        steps = [
            Step(Action.RESTORE if it.version else Action.REMOVE, it.name, it.version, it.current)
            for it in some
        ]
        yield len(some), checks + steps


def _stage(change: UndoChange) -> int:
    is_removal = change.kind is UndoKind.REMOVE
    if change.name.endswith(_STATE) or is_headers_file(change.name):
        # A new `_headers` file may protect pages that stage 1 removes, and an old one those of stage 3.
        return 4 if is_removal else 2
    if is_in_releases(change.name):
        return 5 if is_removal else 0
    return 1 if is_removal else 3
