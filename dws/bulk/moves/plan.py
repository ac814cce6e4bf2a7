"""The plan of a move.

All edits are conditional, so a concurrent write is never lost. Guards arrive first and leave last. Wherever a
move stops, every file therefore has at least one name, and is protected under each.
"""

from collections.abc import Iterator, Sequence
from itertools import chain

from dws.access.exposure import Stage, can_protect
from dws.bulk.edits import AnyEdit, Copy, Remove, Revise
from dws.bulk.executor import EditPlan
from dws.bulk.moves.rules import Move, is_outdated_copy
from dws.bulk.review import NewGuards
from dws.errors import Conflict
from dws.protocol.messages import ABSENT, Action, PageStat, Record
from dws.protocol.namespace import FILES, Kind
from dws.protocol.urls import uncompressed
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.tenancy.history import folder_of


class Plan(EditPlan):
    """The edits of a move.

    Attributes:
        empties_source: True if no file of a folder is meant to stay.
        keeps_expiry: False if the moved files become permanent.
    """

    def __init__(self, move: Move, by: str = "") -> None:
        super().__init__(move.as_change(by))
        self.move, self.empties_source, self.keeps_expiry = move, move.is_folder, True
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

    async def commit(self, client: ClientCalls, batch: Sequence[AnyEdit]) -> None:
        if isinstance(batch[0], Remove):
            guards = {record.name: name for name, record in self._guards.items()}
            new_names = {it.name: guards[it.name] for it in batch}
        else:
            new_names = {it.name: it.requires[0] for it in batch if isinstance(it, Revise) and it.requires}
        await self._check_copies(client, new_names)
        await super().commit(client, batch)

    async def _remove_sources(self, client: ClientCalls, moves: list[Copy]) -> None:
        await self._check_copies(client, {it.record.name: it.name for it in moves})
        await super()._remove_sources(client, moves)

    async def _check_copies(self, client: ClientCalls, new_names: dict[str, str]) -> None:
        """Raise Conflict if a file got other tags or another expiry, which no version condition detects."""
        pages = await client.stat(chain.from_iterable(new_names.items()))
        for old, new in zip(pages[::2], pages[1::2], strict=True):
            if old and new and is_outdated_copy(old.record, new.record, keeps_expiry=self.keeps_expiry):
                raise Conflict(
                    f"the tags or the expiry of {old.record.name} changed during the move, so the file was"
                    " kept; repeat the move, with --merge for `dws mv`"
                )
