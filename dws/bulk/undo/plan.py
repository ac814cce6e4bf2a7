"""The changes that bring pages back to an earlier time, and the order in which they are made.

A large undo takes many batches and may be interrupted, so it follows the stages of `dws.access.exposure`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from itertools import chain, islice
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.access.exposure import Stage, Transition, stage_of
from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES, NAME_MAX_BYTES
from dws.protocol.messages import Action, PageVersion, Step
from dws.protocol.names import FENCE, is_in_releases, site_of

#: The most characters of page names in one batch. It then fits in a catalog update, whatever its histories.
_BATCH_CHARS: Final = 100_000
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


def fences_for(changes: Iterable[UndoChange]) -> set[str]:
    """Return the fence pages of the sites whose releases are affected. See dws/deploy/store.py."""
    return {site_of(each.name) + FENCE for each in changes if is_in_releases(each.name)}


def stages_of(
    changes: Iterable[UndoChange], fences: Mapping[str, int], guards: Transition | None = None
) -> Iterator[Iterator[list[Step]]]:
    """Yield the stages of an undo in order, each as batches that may be committed concurrently.

    Changes of pages that fit in one batch are one atomic stage.

    Args:
        fences: The version of each site's fence.
        guards: The guards before and after the undo, if it changes any.
    """
    stages: dict[Stage, list[UndoChange]] = defaultdict(list)
    relisted = []
    # The catalog stores the history of one version in one place.
    for change in sorted(changes, key=lambda change: change.version or change.current):
        if change.is_relisted:
            relisted.append(Step(Action.RELIST, change.name, change.version))
        else:
            stages[stage_of(change.name, is_removal=not change.version)].append(change)
    if not _merge_if_atomic(stages, tuple(Stage), fences) and guards is not None:
        _merge_if_atomic(stages, _GUARD_STAGES, fences)
        _advance_protected(stages, guards)
    yield from (_batches_of(stages[stage], fences) for stage in Stage if stages[stage])
    if relisted:
        yield grouped(relisted, _BATCH_CHARS // NAME_MAX_BYTES)


def _merge_if_atomic(
    stages: dict[Stage, list[UndoChange]], merged: tuple[Stage, ...], fences: Mapping[str, int]
) -> bool:
    """Join some stages, and return True, if all their changes fit in one batch."""
    if len(list(islice(_batches_of(chain(*(stages[it] for it in merged)), fences), 2))) > 1:
        return False
    stages[merged[0]] = [change for stage in merged for change in stages.pop(stage)]
    return True


def _advance_protected(stages: dict[Stage, list[UndoChange]], guards: Transition) -> None:
    """Take today's content away before the guards change, wherever that change gives it more readers."""
    backwards = Transition(guards.after, guards.before)
    for change in stages.pop(Stage.NEW_PAGES):
        if not (change.current and guards.widens(change.name)):
            stages[Stage.NEW_PAGES].append(change)
        elif backwards.widens(change.name):
            # Each content has its own password, so the page is absent while the password changes.
            stages[Stage.OLD_PAGES].append(replace(change, version=0))
            stages[Stage.NEW_PAGES].append(replace(change, current=0))
        else:
            stages[Stage.OLD_PAGES].append(change)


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
