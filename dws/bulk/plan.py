"""What a planner gives to the executor."""

import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from math import inf
from typing import Generic, TypeVar

from dws.access.exposure import Stage
from dws.bulk.edits import AnyEdit, Copy, Schedule, steps_of
from dws.bulk.periods import Period
from dws.bulk.record import BulkChange
from dws.errors import Conflict, SourceChanged
from dws.protocol.messages import Span
from dws.runtime.spill import SpilledList
from dws.sdk.calls import ClientCalls
from dws.sdk.version_calls import VersionCalls

Batch = TypeVar("Batch")
Stages = AsyncIterator[Iterable[Sequence[AnyEdit]]]


class Plan(ABC, Generic[Batch]):
    """A bulk change as a stream of batches. Planning it again after an interruption gives what is left.

    Attributes:
        window: The most batches in flight.
        audit: The action and the detail of its audit entry. Without them, only a large change gets an entry.
        undone_to: See `BulkChange.settles`.
        period: What the audit log says at its end, if it moves files or takes several batches.
        protects: True if it must end with NotInForce unless every host has it.
        check_claim: Raises Conflict once the change must stop. Work that takes long calls it now and then.
    """

    window = 4
    audit: tuple[str, str] | None = None
    undone_to = inf
    period: Period | None = None
    protects = False

    def __init__(self, change: BulkChange) -> None:
        self.change = change
        self.warn: Callable[[str], None] = logging.getLogger("dws.client").warning
        self.check_claim: Callable[[], None] = lambda: None

    @property
    @abstractmethod
    def is_large(self) -> bool:
        """True if it takes more than one batch, so that an interruption can leave it half done."""

    @abstractmethod
    def stages(self, client: ClientCalls) -> AsyncIterator[Iterable[Batch]]:
        """Yield the batches of each stage. The generator resumes when all of them are committed."""

    @abstractmethod
    async def commit(self, client: ClientCalls, batch: Batch) -> None:
        """Carry out one batch. With a blocking client, several threads call this at once."""


class EditPlan(Plan[Sequence[AnyEdit]]):
    """A plan whose batches remove, copy or restore pages that the cluster already stores."""

    timeout_s = 30.0

    def __init__(self, change: BulkChange) -> None:
        super().__init__(change)
        self.edits = Schedule(SpilledList)
        self.freed_bytes = Counter[str]()
        """The size of the pages that it removes before it copies any, by top-level folder."""
        self._removed: list[int] = []

    @property
    def removed(self) -> int:
        """The number of pages that its `Remove` edits have found."""
        return sum(self._removed)

    @property
    def is_large(self) -> bool:
        return not self.edits.fits_one_batch(*Stage)

    async def before(self, client: ClientCalls, stage: Stage) -> None:
        """Do what must precede a stage. This is also called for the stages without edits."""

    async def stages(self, client: ClientCalls) -> Stages:
        for stage in Stage:
            await self.before(client, stage)
            yield self.edits.batches(stage)

    async def commit(self, client: ClientCalls, batch: Sequence[AnyEdit]) -> None:
        if steps := steps_of(batch):
            await client.internal.sibling(VersionCalls).revise(steps)
        elif copies := [it for it in batch if isinstance(it, Copy)]:
            # The new names are stored before the old ones are removed, so every file always has a name.
            await _copy(client, copies)
            if moves := [it for it in copies if it.is_move]:
                await self._remove_sources(client, moves)
        else:
            versions = {it.name: it.condition for it in batch}
            result = await client.remove(list(versions), conditions=versions, timeout_s=self.timeout_s)
            self._removed.append(result.removed)

    async def _remove_sources(self, client: ClientCalls, moves: list[Copy]) -> None:
        versions = {it.record.name: it.record.version for it in moves}
        await client.remove(list(versions), conditions=versions)


async def _copy(client: ClientCalls, copies: list[Copy]) -> None:
    records = {it.name: it.record for it in copies}
    try:
        await client.put(
            {name: Span(it.name, it.version, 0, it.size) for name, it in records.items()},
            copies=copies[0].record.copies or None,
            conditions={it.name: it.condition for it in copies},
            content_types={name: it.content_type for name, it in records.items()},
            modified={name: it.modified for name, it in records.items()},
            expires={name: it.expires for name, it in records.items() if it.expires},
            extras={name: it.extra for name, it in records.items()},
        )
    except SourceChanged as error:
        raise Conflict(f"a file was changed during the move: {error}") from error
