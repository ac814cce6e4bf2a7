"""What a planner gives to the executor."""

import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from math import inf
from typing import Generic, TypeVar

from dws.access.exposure import Stage
from dws.bulk.edits import AnyEdit, Schedule, steps_of
from dws.bulk.record import BulkChange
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
        check_claim: Raises Conflict once the change must stop. Work that takes long calls it now and then.
    """

    window = 4
    audit: tuple[str, str] | None = None
    undone_to = inf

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
    """A plan whose batches remove or restore pages that the cluster already stores."""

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
            await client._sibling(VersionCalls).revise(steps)
        else:
            versions = {it.name: it.condition for it in batch}
            result = await client.remove(list(versions), conditions=versions, timeout_s=self.timeout_s)
            self._removed.append(result.removed)
