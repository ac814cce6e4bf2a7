"""Released parts of moves, undo and `dws rm`, expressed through the executor that replaced them."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from dws.access.exposure import Stage, Transition
from dws.access.readers import Readers, exposure_of
from dws.bulk.edits import Copy, steps_of
from dws.bulk.executor import check_room, execute
from dws.bulk.moves.rules import Move
from dws.bulk.record import BulkChange
from dws.bulk.removal.pages import PageRemoval
from dws.bulk.undo.plan import UndoChange, schedule_of
from dws.cli.session import Session
from dws.protocol.messages import Record, Step
from dws.sdk.client import Client
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of


class Removal(PageRemoval):
    def __init__(self, names: Iterable[str]) -> None:
        names = tuple(names)
        super().__init__(BulkChange("rm", names), names)

    def run(self, session: Session, client: Client) -> int:
        self.timeout_s = session.timeout_s or self.timeout_s
        client.internal.run(execute, self)
        return self.removed


def moved_file(record: Record, condition: int) -> Copy:
    return Copy(record.name, condition, record, is_move=True)


def exposure(
    config: ClusterConfig, guards: Transition, apps: Collection[str], name: str, new_name: str
) -> str:
    before, after = (Readers(config, it, apps) for it in guards)
    return str(exposure_of(before, after, name, new_name) or "")


def check_quota(move: Move, needed_bytes: int, free_bytes: int) -> None:
    check_room(folder_of(move.target), needed_bytes, free_bytes)


def stages_of(
    changes: Iterable[UndoChange], fences: Mapping[str, int], guards: Transition | None = None
) -> Iterator[Iterator[list[Step]]]:
    edits = schedule_of(list(changes), fences, guards)
    return (map(steps_of, edits.batches(it)) for it in Stage if any(edits.batches(it)))
