"""The simulated disk of a high-availability balancer, which holds its copy of the page catalog."""

from collections.abc import Callable, Sequence
from copy import copy
from random import Random

from dws.errors import Full
from dws.sim.disks import CatalogDisk
from dws.stores.interface import CatalogHead, Decision, LogStep, Position, RememberedBatch


class SharedCatalogDisk(CatalogDisk):
    def __init__(self, rng: Random, clock: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__(rng, clock)
        self.cluster = b""
        self.position = Position()
        self.nonce = 0
        self._steps: list[LogStep] = []
        self._coming: dict[bytes, RememberedBatch] = {}
        self._renew()

    def _renew(self) -> None:
        self.head = CatalogHead(
            self.cluster, self.epoch, self.nonce, self.decision, list(self.servers), self.rebuilt,
            self.last_number,
        )  # fmt: skip

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        return self._coming.get(batch) or super().outcome(batch)

    def coming(self, steps: Sequence[LogStep]) -> None:
        for step in steps:
            for each in step.entry.decisions:
                self._coming[each.batch] = RememberedBatch(each.version, self.clock() + each.keep_s)

    def write_steps(self, steps: Sequence[LogStep]) -> None:
        """Begin writing log entries from etcd to this disk. If the disk is full, raise and change nothing."""
        if self.full:
            raise Full("cannot write to the catalog: the disk is full")
        self._steps = list(steps)

    def sync(self) -> None:
        steps, self._steps = self._steps, []
        for step in steps:
            entry, position = step.entry, self.position
            expected = position.log, position.number + 1
            follows = not position.log or (step.position.log, step.position.number) == expected
            assert follows and entry.previous == position.digest, f"{step.position} after {position}"
            if (entry.epoch, entry.nonce) not in self.starts:
                self.cluster, self.epoch, self.nonce = entry.cluster, entry.epoch, entry.nonce
                self.starts.add((entry.epoch, entry.nonce))
            for decision in entry.decisions:
                self.decide(decision)
                self._coming.pop(decision.batch, None)
            self.position = step.position
        self._renew()

    def crash(self) -> list[Decision]:
        """Simulate a crash while log entries are being applied: either all or none of them become durable."""
        if self.rng.random() < 0.5:
            self.sync()
        self._steps, self._coming = [], {}
        return []

    def take(self, other: "SharedCatalogDisk") -> None:
        """Replace this catalog with a copy of the durable state of `other`."""
        copied = copy(other.backup())
        own = {"rng": self.rng, "clock": self.clock, "full": self.full}
        self.__dict__.update(copied.__dict__ | own)
        self._steps, self._coming = [], {}
