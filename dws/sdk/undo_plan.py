"""The changes that bring pages back to an earlier time, and the order in which they are made.

A large undo takes many batches and may be interrupted. The order keeps every intermediate state safe: a page
that needs a password never exists without its `_headers` file, and a site's list of releases never names
files that are missing.
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from itertools import groupby, islice
from typing import Final

from msgspec import Struct

from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import Action, PageVersion, Step
from dws.protocol.names import FENCE, is_in_releases, site_of
from dws.protocol.releases import state_name
from dws.sdk.write_order import is_headers_file

#: The most characters of page names in one batch. It then fits in a catalog update, whatever its histories.
_BATCH_CHARS: Final = 100_000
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


def stages_of(changes: Iterable[UndoChange], fences: Mapping[str, int]) -> Iterator[Iterator[list[Step]]]:
    """Yield the stages of an undo in order, each as batches that may be committed concurrently.

    `fences` has the version of each site's fence. An undo that fits in one batch is one atomic stage.
    """
    # The catalog stores the history of one version in one place.
    ordered = sorted(changes, key=lambda change: (_stage(change), change.version or change.current))
    if len(list(islice(_batches_of(ordered, fences), 2))) == 1:
        yield _batches_of(ordered, fences)
    else:
        yield from (_batches_of(list(stage), fences) for _, stage in groupby(ordered, _stage))


def _batches_of(changes: Iterable[UndoChange], fences: Mapping[str, int]) -> Iterator[list[Step]]:
    steps: dict[str, Step] = {}
    chars = 0
    for change in changes:
        # One change may need two steps.
        if len(steps) + 2 > BATCH_MAX_PAGES or chars > _BATCH_CHARS:
            yield list(steps.values())
            steps, chars = {}, 0
        if is_in_releases(change.name):
            fence = site_of(change.name) + FENCE
            steps[fence] = Step(Action.CHECK, fence, condition=fences[fence])
        action = Action.RESTORE if change.version else Action.REMOVE
        steps[change.name] = Step(action, change.name, change.version, change.current)
        chars += len(change.name)
    if steps:
        yield list(steps.values())


def _stage(change: UndoChange) -> int:
    is_removal = change.kind is UndoKind.REMOVE
    if change.name.endswith(_STATE) or is_headers_file(change.name):
        # A new `_headers` file may protect pages that stage 1 removes, and an old one those of stage 3.
        return 4 if is_removal else 2
    if is_in_releases(change.name):
        return 5 if is_removal else 0
    return 1 if is_removal else 3
