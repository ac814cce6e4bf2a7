"""The plan for removing some pages, for `dws rm` and fsspec."""

from collections.abc import Iterable, Iterator

from dws.access.exposure import Stage
from dws.bulk.edits import Remove, usual_stage
from dws.bulk.plan import EditPlan
from dws.bulk.record import BulkChange


class PageRemoval(EditPlan):
    """The removal of distinct pages, which is atomic if they fit in one batch. It yields their names."""

    def __init__(self, change: BulkChange, names: Iterable[str]) -> None:
        super().__init__(change)
        for name in names:
            self.edits.add(Remove(name), usual_stage(name, is_removal=True))
        self.edits.join_if_atomic(*Stage)

    def __len__(self) -> int:
        return len(self.edits)

    def __iter__(self) -> Iterator[str]:
        return (edit.name for edit in self.edits)
