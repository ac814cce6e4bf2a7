"""The edits of single pages that a bulk change consists of, and their order and batches. There is no I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from typing import Final

from msgspec import Struct

from dws.access.guard_files import Stage, is_redirects_file, stage_of
from dws.primitives.grouping import grouped
from dws.primitives.packed_list import PackedList
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ANY, Action, Record, Step
from dws.sdk.batching import Sized, grouped_by_size

#: The most characters of page names in a revision. It then fits in a catalog update, whatever its histories.
_BATCH_CHARS: Final = 100_000
_BLOCK_EDITS: Final = 250


class Edit(Struct, array_like=True, gc=False, tag=True):
    """An edit of the page `name`, which must have the version `condition` until then."""

    name: str
    condition: int

    @property
    def size(self) -> int:
        """The bytes that the edit adds to its bucket."""
        return 0


class Remove(Edit):
    condition: int = ANY


class Revise(Edit):
    """A step in a page's history. `requires` is the name and version of a page that must be unchanged."""

    action: Action
    version: int = 0
    requires: tuple[str, int] | None = None


class Copy(Edit):
    """Stores the content and metadata of `record` as `name`. A move then removes the old name."""

    record: Record
    is_move: bool

    @property
    def size(self) -> int:
        return self.record.size


AnyEdit = Remove | Revise | Copy


def usual_stage(name: str, *, is_removal: bool) -> Stage:
    """Return a page's stage. A `_redirects` file counts as a guard, because its rules can block pages."""
    if is_redirects_file(name):
        return Stage.OLD_GUARDS if is_removal else Stage.NEW_GUARDS
    return stage_of(name, is_removal=is_removal)


class Schedule:
    """Edits by stage, in lists of `list_type`. The batches of one stage may be committed in any order."""

    def __init__(self, list_type: type[PackedList[AnyEdit]] = PackedList) -> None:
        self._parts: dict[Stage, dict[type[Edit], PackedList[AnyEdit]]] = {
            stage: defaultdict(lambda: list_type(list[AnyEdit], _BLOCK_EDITS)) for stage in Stage
        }

    def add(self, edit: AnyEdit, stage: Stage) -> None:
        self._parts[stage][type(edit)].append(edit)

    def __len__(self) -> int:
        return sum(len(part) for parts in self._parts.values() for part in parts.values())

    def __iter__(self) -> Iterator[AnyEdit]:
        return chain.from_iterable(part for parts in self._parts.values() for part in parts.values())

    def batches(self, *stages: Stage) -> Iterator[Sequence[AnyEdit]]:
        """Yield the edits of some stages in batches, each of which has one type of edit."""

        def edits(kind: type[Edit]) -> Iterator[AnyEdit]:
            return chain.from_iterable(self._parts[stage].get(kind, ()) for stage in stages)

        yield from grouped(edits(Remove), BATCH_MAX_PAGES)
        yield from _revisions(it for it in edits(Revise) if isinstance(it, Revise))
        yield from batches_of(it for it in edits(Copy) if isinstance(it, Copy))

    def fits_one_batch(self, *stages: Stage) -> bool:
        return len(list(islice(self.batches(*stages), 2))) < 2

    def join_if_atomic(self, *stages: Stage) -> bool:
        """Move some stages into the first, and return True, if they fit in one batch and so need no order."""
        if not self.fits_one_batch(*stages):
            return False
        for stage in stages[1:]:
            for edit in chain.from_iterable(self._parts[stage].values()):
                self.add(edit, stages[0])
            self._parts[stage].clear()
        return True


def batches_of(copies: Iterable[Copy]) -> Iterator[list[Copy]]:
    """Split copies into batches with one replica count each.

    A large file is a batch of its own, so that it is placed on the servers that can link it.
    """
    for _, alike in groupby(copies, lambda it: it.record.copies):
        yield from grouped_by_size(alike)


def _revisions(edits: Iterable[Revise]) -> Iterator[list[Revise]]:
    batch: list[Revise] = []
    required, chars = set[str](), 0
    for edit in edits:
        # One edit may need two steps.
        if len(batch) + len(required) + 2 > BATCH_MAX_PAGES or chars > _BATCH_CHARS:
            yield batch
            batch, required, chars = [], set(), 0
        batch.append(edit)
        chars += len(edit.name)
        if edit.requires:
            required.add(edit.requires[0])
    if batch:
        yield batch


def steps_of(batch: Iterable[Edit]) -> list[Step]:
    edits = [it for it in batch if isinstance(it, Revise)]
    required = dict(it.requires for it in edits if it.requires)
    checks = [Step(Action.CHECK, name, condition=version) for name, version in required.items()]
    return checks + [Step(it.action, it.name, it.version, it.condition) for it in edits]


def size_of(files: Iterable[Sized]) -> int:
    return sum(file.size for file in files)
