"""The simulated disk of a high-availability balancer, which holds its copy of the page catalog."""

from collections.abc import Callable, Sequence
from random import Random

from dws.errors import Full
from dws.sim.environment.disks import CatalogDisk
from dws.stores.interface import Decision, LogStep, Position, RememberedBatch


class SharedCatalogDisk(CatalogDisk):
    def __init__(self, rng: Random, clock: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__(rng, clock)
        self.cluster = b""
        self.position = Position()
        self.nonce = 0
        self._steps: list[LogStep] = []
        self._coming: dict[bytes, RememberedBatch] = {}
        self._renew_head(self.nonce)

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        return self._coming.get(batch) or super().outcome(batch)

    def coming(self, steps: Sequence[LogStep]) -> None:
        for step in steps:
            for each in step.entry.decisions:
                self._coming[each.batch] = RememberedBatch(each.version, self.clock() + each.keep_s)

    def write_steps(self, steps: Sequence[LogStep]) -> None:
        """Begin writing page catalog changes, read from the balancers' shared log in etcd, to this simulated
        disk. They become durable when `sync` is called. If the disk is full, raise Full and change nothing.
        """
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
        self._renew_head(self.nonce)

    def crash(self) -> list[Decision]:
        """Simulate a balancer crash during a disk write: all or none of its catalog changes survive."""
        if self.rng.random() < 0.5:
            self.sync()
        self._steps, self._coming = [], {}
        return []

    def take(self, other: "SharedCatalogDisk") -> None:
        """Overwrite this simulated disk's page catalog with a copy from another balancer's disk."""
        own = {"rng": self.rng, "clock": self.clock, "full": self.full}
        self.__dict__.update(other.backup().__dict__ | own)
        self._steps, self._coming = [], {}
