"""The catalog from which a running balancer works, with the thread that writes its checkpoints.

A clean stop writes no last checkpoint. The next start applies the few decisions since, as after a crash.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import zmq

from dws.catalog.catalog import Checkpoint
from dws.catalog.disk.catalog_file import CatalogFile, FileView, remove_file
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.replay import replayed
from dws.catalog.tables import OVERLAY_BYTES, ScratchTables, Tables
from dws.errors import Full
from dws.nodes.catalog.read_ahead import EventGate, Message, ReadAhead
from dws.stores.checkpoint_pace import CheckpointPace
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.writer import Writer

#: A burst is written this often, because a web server can repeat only its latest changes after a restart.
_CHECKPOINT_S: Final = 0.25
#: The approximate number of rows that a write of one page changes.
_ROWS_PER_CHANGE: Final = 4
_SCRATCH_NAME: Final = "catalog-recorded.mdb"


class WorkingCatalog:
    """Takes over the entries of `store`, to which `write` writes a checkpoint. It is for the event loop."""

    def __init__(self, store: LmdbCatalogStore, write: Callable[[Checkpoint], None]) -> None:
        store.awaits_checkpoints = True
        self._store = store
        self._write = write
        self._view = FileView(store.file)
        self._seen_commits = store.commits
        self.catalog = replayed(self._view, time.monotonic())
        self._read_ahead = ReadAhead(store.file, self._view)
        self._budget = self._read_ahead.budget
        self.gate = EventGate(self.catalog, self._read_ahead)
        self.catalog.is_slow, self.catalog.read_ahead = self._budget.is_spent, self._read_ahead.hint
        self._writer: Writer[Checkpoint, None] | None = None
        self._unwritten: Checkpoint | None = None
        self._decision = self.catalog.totals.decision
        self._due_at = 0.0
        self._pace = CheckpointPace()
        self._scratch: CatalogFile | None = None

    def attend(self, context: "zmq.Context[zmq.Socket[bytes]]", reactor: Reactor) -> None:
        """Start the background thread, which also shrinks the file."""
        self._writer = Writer(
            context, "dws-checkpoint", self._execute, {"": (1, 1)}, 1, reactor.used, self._store.tidy
        )
        reactor.add(self._writer.socket, self._drain, 1, is_told=True)

    def release(self, handle: Callable[[Message], None]) -> None:
        """Handle the delayed messages that are ready. They and the next tick each get a time budget."""
        self._budget.reset()
        for event in self.gate.released():
            handle(event)
        self._budget.reset()

    def exchange_for_scratch(self) -> Tables:
        """Let the store apply decisions by itself, and return empty tables in a temporary file.

        A recorded balancer loads its catalog into these, so that it behaves exactly as its replay will.
        """
        self._unwritten, self.gate.is_open = None, True
        self._store.awaits_checkpoints = False
        remove_file(path := self._store.path / _SCRATCH_NAME)
        self._scratch = CatalogFile(path)
        remove_file(path)
        return ScratchTables(FileView(self._scratch))

    def on_round(self, now: float) -> None:
        self._budget.reset()
        self._renew_view()
        if self._store.awaits_checkpoints and self._is_due(now):
            self._unwritten = self.catalog.checkpoint()
            self._decision, self._due_at = self._unwritten.decision, now + _CHECKPOINT_S
            self._pace.written()
        # A leader shows a decision as soon as etcd has it, which may be before its own store does.
        if self._unwritten is not None and self._unwritten.decision <= self._store.decision:
            if self._writer is None or not self._writer.submit("", self._unwritten, 1):
                raise RuntimeError("the catalog's writer is not ready for another checkpoint")
            self._unwritten = None

    def close(self) -> None:
        self._read_ahead.close()
        if self._writer is not None:
            # The store still has the decisions of a checkpoint that does not fit.
            with suppress(Full):
                self._writer.close()
        self._view.txn.abort()
        if self._scratch is not None:
            self._scratch.close()

    def _is_due(self, now: float) -> bool:
        tables = self.catalog.tables
        decisions = self.catalog.totals.decision - self._decision
        if tables.is_frozen or not (tables.changes or decisions):
            return False
        pending = max(decisions, len(tables.changes) / _ROWS_PER_CHANGE)
        is_time = now >= max(self._due_at, self._pace.due_at(pending, now))
        # On a full disk, writes are admitted by the room in the file, which must therefore be up to date.
        return is_time or tables.size_bytes >= OVERLAY_BYTES or self._store.is_short

    def _renew_view(self) -> None:
        if self._seen_commits != self._store.commits:
            self._seen_commits = self._store.commits
            self._view.renew()

    def _execute(self, checkpoints: Sequence[Checkpoint]) -> list[None]:
        (checkpoint,) = checkpoints
        self._write(checkpoint)
        return [None]

    def _drain(self, limit: int) -> None:
        assert self._writer is not None
        if self._writer.results():
            self._renew_view()
            self.catalog.tables.written()
