"""The plan of a move.

All edits are conditional, so a concurrent write is never lost. Guards arrive first and leave last. Wherever a
move stops, every file therefore has at least one name, and is protected under each.
"""

from collections.abc import Iterator

from dws.access.exposure import Stage, can_protect
from dws.bulk.edits import Copy, Remove, Revise
from dws.bulk.moves.rules import Move
from dws.bulk.plan import EditPlan
from dws.bulk.review import NewGuards
from dws.errors import Conflict
from dws.protocol.messages import ABSENT, Action, PageStat, Record
from dws.protocol.namespace import FILES, Kind
from dws.protocol.urls import uncompressed
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.tenancy.history import folder_of


class Plan(EditPlan):
    """The edits of a move. `empties_source` is True if no file of a folder is meant to stay."""

    def __init__(self, move: Move, by: str = "") -> None:
        super().__init__(move.as_change(by))
        self.move, self.empties_source = move, move.is_folder
        self.count = self.size_bytes = 0
        self.warnings: list[str] = []
        self._guards: dict[str, Record] = {}

    def add(self, record: Record, name: str, existing: PageStat | None, *, has_arrived: bool = False) -> None:
        """Add the edits that move a file to `name`. With `has_arrived`, only its old name is removed."""
        self.count += 1
        condition = existing.record.version if existing else ABSENT
        is_guard = can_protect(record.name) or can_protect(name)
        stage = (
            Stage.MOVED_PAGES if uncompressed(record.name) == record.name else Stage.MOVED_COMPRESSED_PAGES
        )
        if is_guard:
            self._guards[name], stage = record, Stage.NEW_GUARDS
            self.edits.add(Remove(record.name, record.version), Stage.OLD_GUARDS)
        if not has_arrived:
            self.size_bytes += record.size
            self.edits.add(Copy(name, condition, record, is_move=not is_guard), stage)
        elif not is_guard:
            self.freed_bytes[folder_of(record.name)] += record.size
            # These go first, because that frees the quota which the other files need.
            removal = Revise(record.name, record.version, Action.REMOVE, requires=(name, condition))
            self.edits.add(removal, Stage.OLD_PAGES)

    def copies(self) -> Iterator[tuple[str, str]]:
        """Yield the old and the new name of each file that has not arrived yet."""
        return ((it.record.name, it.name) for it in self.edits if isinstance(it, Copy))

    @property
    def new_guards(self) -> NewGuards:
        versions = {it.name: ABSENT for it in self._guards.values()}
        versions |= {name: it.version for name, it in self._guards.items()}
        origins = {(name, it.version): it.name for name, it in self._guards.items()}
        return NewGuards({name: versions[name] for name in filter(can_protect, versions)}, origins)

    async def before(self, client: ClientCalls, stage: Stage) -> None:
        if stage is Stage.OLD_GUARDS and self._guards and self.empties_source:
            async for record in pages_of(client, self.move.source, FILES | {Kind.RELEASE}).records():
                if not can_protect(record.name):
                    text = f"{record.name} was added during the move, so the old _headers files were kept"
                    raise Conflict(text)
