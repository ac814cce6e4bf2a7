"""Sends copy and delete jobs to web servers, using one dispatcher (patterns/jobs.py) per server.

Jobs carry the balancer's start count and latest catalog change number, so that a web server can reject jobs
that are based on an outdated catalog.
"""

from collections.abc import Sequence

from dws.balancer.core.events import Push
from dws.protocol.config import Config
from dws.protocol.effects import Effects
from dws.protocol.messages import Copy, Drop, Dropped, Record, ServerRef, encode
from dws.stores.interface import CatalogHead
from patterns.jobs import Dispatcher

Key = tuple[str, int]


class JobDispatcher:
    """The pending copy and delete jobs of all web servers."""

    def __init__(self, head: CatalogHead, config: Config) -> None:
        self.backup_jobs_sent = 0
        """The copy jobs for uploads and repairs. A job counts once, even if it has to be sent again."""
        self._head = head
        self._config = config
        self._dispatchers: dict[int, Dispatcher[Key]] = {}
        self._busy: dict[int, Dispatcher[Key]] = {}  # dispatchers with pending jobs

    def add_server(self, number: int) -> None:
        if number not in self._dispatchers:
            # One copy job per open batch, the repair jobs, and one delete job each for garbage and excess.
            backlog_max = self._config.open_batches_max + self._config.repair_jobs + 2
            self._dispatchers[number] = Dispatcher(
                self._head.cluster, self._head.epoch, min(self._config.job_window, backlog_max), backlog_max,
                self._config.job_reissue_s,
            )  # fmt: skip

    def worker(self, number: int, incarnation: int | None) -> None:
        """Set which run (`incarnation`) of a web server gets its copy and delete jobs. None pauses them."""
        self._dispatchers[number].worker(incarnation)

    def has_room(self, number: int) -> bool:
        return self._dispatchers[number].has_room()

    def copy(
        self, number: int, version: int, source: ServerRef, records: list[Record], decision: int,
        origins: Sequence[tuple[str, int]] = (),
    ) -> None:  # fmt: skip
        job = Copy(self._head.nonce, decision, source, records, origins=list(origins))
        self._add(number, ("copy", version), job)

    def repair(
        self, number: int, serial: int, source: ServerRef, records: list[Record], decision: int
    ) -> None:
        job = Copy(self._head.nonce, decision, source, records, serial)
        self._add(number, ("repair", serial), job)

    def drop(self, number: int, key: Key, records: list[Dropped], decision: int) -> None:
        job = Drop(self._head.nonce, decision, records)
        self._add(number, key, job)

    def _add(self, number: int, key: Key, job: Copy | Drop) -> None:
        self.backup_jobs_sent += isinstance(job, Copy) and key not in self._dispatchers[number]
        self._busy[number] = self._dispatchers[number]
        self._busy[number].add(key, encode(job))

    def done(self, number: int, key: Key) -> None:
        self._dispatchers[number].done(key)

    def poll(self, now: float) -> Effects:
        # This runs after every event. With a thousand servers, scanning them all would dominate the cost.
        effects: Effects = []
        for number, dispatcher in list(self._busy.items()):
            if len(dispatcher):
                effects += [Push(number, frame) for frame in dispatcher.poll(now)]
            else:
                del self._busy[number]
        return effects

    def pending_jobs(self) -> int:
        return sum(len(dispatcher) for dispatcher in self._dispatchers.values())

    def check(self) -> None:
        for dispatcher in self._busy.values():
            dispatcher.check()
