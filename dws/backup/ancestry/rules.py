"""The rule that decides whether a cluster may continue the backups in a target.

Just before a backup is published, its cluster stores a new random *mark*, which the backup records too. A
cluster that has this mark therefore has seen all that is in the backup, and an earlier copy of it has not.
"""

from enum import Enum, auto
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.base.manifest import Position

#: This many marks fit in a page's user metadata.
MARKS_MAX: Final = 256
MARK_BYTES: Final = 4
_TAKEOVERS_MAX: Final = 8


class Verdict(Enum):
    """How a cluster relates to the newest backup of a target."""

    CONTINUES = auto()
    RESTORED = auto()
    TAKEN_OVER = auto()
    BEHIND = auto()
    DIVERGED = auto()
    FOREIGN = auto()

    @property
    def may_write(self) -> bool:
        return self in (Verdict.CONTINUES, Verdict.RESTORED, Verdict.TAKEN_OVER)


class Origin(Struct, frozen=True):
    """The cluster that a backup was made of. `position` is None if a release before 0.6.0 made the backup."""

    backup: str
    cluster: str
    position: Position | None

    @property
    def id(self) -> str:
        return f"{self.cluster[:16]}/{self.backup}"


class Lineage(Struct, frozen=True):
    """What a cluster remembers of its backups, in all targets.

    Attributes:
        count: The number of marks that it has ever stored.
        marks: The latest of them, oldest first.
        restored: The id of the backup of another cluster that was last restored in full.
        taken_over: The ids of the backups after which an operator has allowed it to continue.
    """

    cluster: str
    count: int = 0
    marks: tuple[str, ...] = ()
    restored: str = ""
    taken_over: tuple[str, ...] = ()

    def with_mark(self, mark: str) -> "Lineage":
        return replace(self, count=self.count + 1, marks=(*self.marks, mark)[-MARKS_MAX:])

    def with_takeover(self, origin: Origin) -> "Lineage":
        return replace(self, taken_over=(*self.taken_over, origin.id)[-_TAKEOVERS_MAX:])

    def position(self, epoch: int, run_id: str, decision: int) -> Position:
        return Position(self.count, self.marks[-1] if self.marks else "", epoch, run_id, decision)


def judge(lineage: Lineage, now: Position, origin: Origin) -> Verdict:
    """Return how a cluster that has this lineage, and is at the position `now`, relates to a backup."""
    if origin.id in lineage.taken_over:
        return Verdict.TAKEN_OVER
    if origin.cluster != lineage.cluster:
        return Verdict.RESTORED if origin.id == lineage.restored else Verdict.FOREIGN
    if (then := origin.position) is None:
        return Verdict.CONTINUES
    if (later_marks := lineage.count - then.marks) < 0:
        return Verdict.BEHIND
    # A forgotten mark is accepted, or frequent backups to one target would lock the cluster out of another.
    if later_marks < len(lineage.marks) and lineage.marks[-1 - later_marks] != then.mark:
        return Verdict.DIVERGED
    # A backup with a read key has no mark of its own, so only the catalog's counters can show a difference.
    if now.epoch < then.epoch or now.decision < then.decision:
        return Verdict.BEHIND
    if now.epoch == then.epoch and now.run_id != then.run_id:
        return Verdict.DIVERGED
    return Verdict.CONTINUES
