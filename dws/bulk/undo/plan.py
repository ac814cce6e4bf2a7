"""The changes that bring pages back to an earlier time, and the order in which they are made.

A large undo takes many batches and may be interrupted, so it follows the stages of `dws.access.guard_files`.
"""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from operator import eq
from typing import Final

from msgspec import Struct

from dws.access.guard_files import Stage
from dws.bulk.edits import Revise, Schedule, usual_stage
from dws.protocol.messages import ABSENT, ANY, Action, PageVersion
from dws.protocol.names import FENCE, is_in_releases, site_of
from dws.routing.exposures import widens
from dws.routing.readers import Readers
from dws.runtime.spill import Sorter, SpilledList

_PAGE_STAGES: Final = tuple(it for it in Stage if it is not Stage.NONCURRENT_VERSIONS)
_GUARD_STAGES: Final = (Stage.NEW_GUARDS, Stage.RELEASE_STATES, Stage.OLD_GUARDS)


class UndoKind(StrEnum):
    RESTORE = "restore"  # the page was removed since
    REVERT = "revert"  # the page was replaced since
    REMOVE = "remove"  # the page did not exist then
    RELIST = "relist"  # a noncurrent S3 version was deleted since


class UndoChange(Struct, frozen=True, gc=False):
    """One page that an undo changes.

    Attributes:
        version: The version that becomes current, or 0 if the page is removed.
        current: The version that is current before the undo, or 0.
        size_bytes: The size of `version`, or for a removal, of `current`.
        is_relisted: True if `version` only returns to S3's list of versions, and does not become current.
    """

    name: str
    version: int
    current: int
    size_bytes: int
    is_relisted: bool = False

    @property
    def kind(self) -> UndoKind:
        if self.is_relisted:
            return UndoKind.RELIST
        if not self.version:
            return UndoKind.REMOVE
        return UndoKind.REVERT if self.current else UndoKind.RESTORE


def change_for(found: PageVersion) -> UndoChange:
    """Return the change for an entry of the view CHANGED."""
    assert found.record is not None
    version = 0 if found.version == found.current else found.version
    return UndoChange(found.name, version, found.current, found.record.size)


def are_same(changes: Collection[UndoChange], others: Collection[UndoChange]) -> bool:
    return len(changes) == len(others) and all(map(eq, changes, others))


def fences_for(changes: Iterable[UndoChange]) -> set[str]:
    """Return the fence pages of the sites whose releases are affected. See dws/deploy/store.py."""
    return {site_of(each.name) + FENCE for each in changes if is_in_releases(each.name)}


def schedule_of(
    changes: Iterable[UndoChange], fences: Mapping[str, int], readers: tuple[Readers, Readers] | None = None
) -> Schedule:
    """Return the edits of an undo. Changes of pages that fit in one batch are one atomic stage.

    Args:
        fences: The version of each site's fence.
        readers: Who can read the pages before and after the undo, if it changes any guard.
    """
    # The catalog stores the locations of one version in one place.
    changes = Sorter(list[UndoChange], lambda change: change.version or change.current, changes)
    edits = _scheduled(changes, fences, None)
    if not edits.join_if_atomic(*_PAGE_STAGES) and readers is not None:
        edits = _scheduled(changes, fences, readers)
        edits.join_if_atomic(*_GUARD_STAGES)
    return edits


def _scheduled(
    changes: Iterable[UndoChange], fences: Mapping[str, int], readers: tuple[Readers, Readers] | None
) -> Schedule:
    edits = Schedule(SpilledList)
    for change in changes:
        name, current = change.name, change.current
        if change.is_relisted:
            edits.add(Revise(name, ANY, Action.RELIST, change.version), Stage.NONCURRENT_VERSIONS)
            continue
        stage = usual_stage(name, is_removal=not change.version)
        # Today's content goes before the guards change, wherever that change gives it more readers.
        if readers and current and stage is Stage.NEW_PAGES and widens(*readers, name):
            if widens(readers[1], readers[0], name):
                # The old and the new version need different passwords, so the page is removed in between.
                edits.add(Revise(name, current, Action.REMOVE), Stage.OLD_PAGES)
                current = ABSENT
            else:
                stage = Stage.OLD_PAGES
        fence = site_of(name) + FENCE if is_in_releases(name) else ""
        action = Action.RESTORE if change.version else Action.REMOVE
        edits.add(
            Revise(name, current, action, change.version, (fence, fences[fence]) if fence else None), stage
        )
    return edits
