"""The I/O layer for leader election and for the log that high-availability balancers share in etcd.

It performs the I/O that the election state machine requests and makes no decisions of its own. Lease requests
and log requests use separate thread pools, so a lease renewal never waits behind a log entry. Another thread
writes the local catalog.
"""

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import zmq
from msgspec import Struct

from dws.balancer.core.events import (
    ApplyEntries,
    Compact,
    DecisionsApplied,
    EndRun,
    Lead,
    Persisted,
    Transact,
)
from dws.balancer.ha.election import FOLLOWING, LANES, LOG_LANE, LeaderElection
from dws.balancer.ha.operator_notices import NO_MAJORITY, OperatorNotices
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.errors import DwsError, Unreachable
from dws.nodes.decision_log import QUEUE_DECISIONS, Handle, Used
from dws.protocol.effects import Effects, Log
from dws.protocol.messages import BalancerStatus, Error
from dws.stores.interface import Decision, LogEntry, LogStep
from dws.stores.shared_log import SharedStore, Transacted
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.writer import Writer

_log = logging.getLogger("dws.peers")

#: The maximum number of groups of log entries that are applied to the local catalog in one transaction.
_APPLY_BATCH: Final = 16
_COMPACT_TIMEOUT_S: Final = 5.0


def lease_clock() -> float:
    """Return monotonic time that includes system suspend, so that leases expire while the host sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class _Failed(Struct, frozen=True):
    """A failed etcd request. `is_refused` is True if the request certainly had no effect. `detail` has the
    etcd members' errors."""

    text: str
    is_refused: bool
    detail: str = ""


_Request = Transact | Compact
_Result = Transacted | _Failed | None


class _EtcdPool:
    """A thread pool for blocking etcd requests. `wakeup_fd` becomes readable when results are ready."""

    def __init__(self, store: SharedStore, threads: int) -> None:
        self._store = store
        self._pool = ThreadPoolExecutor(threads, "dws-etcd")
        self._done: deque[tuple[_Request, Future[_Result]]] = deque()
        self.wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def submit(self, request: _Request) -> None:
        self._pool.submit(self._execute, request).add_done_callback(partial(self._on_done, request))

    def _execute(self, request: _Request) -> _Result:
        try:
            if isinstance(request, Compact):
                self._store.compact(request.revision, _COMPACT_TIMEOUT_S)
                return None
            return self._store.transact(request.transaction, request.timeout_s)
        except Unreachable as error:
            return _Failed(NO_MAJORITY, False, str(error))
        except DwsError as error:
            return _Failed(str(error), True)

    def _on_done(self, request: _Request, future: "Future[_Result]") -> None:
        self._done.append((request, future))
        os.eventfd_write(self.wakeup_fd, 1)

    def results(self) -> list[tuple[_Request, _Result]]:
        """Return the results that arrived since the last call, and re-raise any unexpected exception."""
        os.eventfd_read(self.wakeup_fd)
        done = [self._done.popleft() for _ in range(len(self._done))]
        return [(request, future.result()) for request, future in done]

    def close(self) -> None:
        """Wait for the pending requests, which may include the leader's resignation, and close the pool."""
        self._pool.shutdown()
        os.close(self.wakeup_fd)


class SharedLog:
    """The log of catalog updates that high-availability balancers share in etcd.

    Args:
        shared: The etcd client, which this log closes.
        count_servers: Returns the number of web servers that are sending heartbeats.
        is_preparing: Returns True while this follower could not serve at once.
        lead: Called when this balancer becomes the leader.
        leave: Called when this balancer must step down and start over, or exit.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        store: SharedLmdbCatalogStore,
        election: LeaderElection,
        shared: SharedStore,
        used: Used,
        *,
        handle: Handle,
        count_servers: Callable[[], int],
        lead: Callable[[], None],
        leave: Callable[[EndRun], None],
        is_preparing: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._election = election
        self._notices = OperatorNotices()
        self._handle = handle
        self._count_servers = count_servers
        self._is_preparing = is_preparing
        self._leave = leave
        self.on_durable: Callable[[LogEntry], None] = lambda entry: None
        """Called with each entry that is in etcd, in order."""
        self._shared = shared
        self._pools = {lane: _EtcdPool(shared, threads) for lane, threads in LANES.items()}
        self._writer: Writer[list[LogStep], None] = Writer(
            context, "dws-writer", self._take_in, {"steps": (1, QUEUE_DECISIONS)}, _APPLY_BATCH, used
        )
        self._perform_by: dict[type[Any], Callable[[Any], None]] = {
            Transact: lambda effect: self._pools[effect.lane].submit(effect),
            Compact: self._pools[LOG_LANE].submit,
            ApplyEntries: self._do_take_in,
            Lead: lambda effect: lead(),
            EndRun: self._do_leave,
            # Debug level only, because the operator notices already report each of these changes once.
            Log: lambda effect: _log.debug("%s", effect.text),
        }

    def refusal(self) -> Error | None:
        now = lease_clock()
        refusal = self._election.refusal(now)
        if refusal is not None and not refusal.leader and (trouble := self._notices.trouble(now)):
            refusal.text = trouble
        return refusal

    def status(self) -> tuple[list[BalancerStatus], str]:
        now = lease_clock()
        return self._election.status(now), self._notices.trouble(now)

    def attend(self, reactor: Reactor) -> None:
        for lane in self._pools.values():
            reactor.add(lane.wakeup_fd, partial(self._drain_pool, lane), 1)
        reactor.add(self._writer.socket, self._drain_writer, 1, is_told=True)

    def submit(self, decision: Decision) -> None:
        self._perform(self._election.append(decision, lease_clock()))

    def wake_at(self) -> float | None:
        return time.monotonic() + self._election.wake_at() - lease_clock()

    def on_round(self) -> None:
        now = lease_clock()
        if now >= self._election.wake_at():
            self._election.hears = self._count_servers()
            self._election.is_preparing = self._is_preparing()
            self._perform(self._election.poll(now))

    def close(self) -> None:
        """Close the log, discarding catalog updates that are not in etcd yet. A leader resigns first, so that
        the other balancers need not wait for its lease to expire."""
        self._perform(self._election.resign(lease_clock()))
        try:
            self._writer.close()
        finally:
            for lane in self._pools.values():
                lane.close()
            self._shared.close()

    def _take_in(self, jobs: Sequence[list[LogStep]]) -> list[None]:
        self._store.take_in([step for steps in jobs for step in steps])
        return [None] * len(jobs)

    def _drain_pool(self, lane: _EtcdPool, limit: int) -> None:
        for request, result in lane.results():
            if isinstance(request, Compact):
                if isinstance(result, _Failed):
                    _log.warning("etcd compaction failed: %s", result.detail or result.text)
                continue
            now = lease_clock()
            if isinstance(result, _Failed):
                effects = self._election.unanswered(request.tag, result.text, result.is_refused, now)
                self._log_notices(self._notices.failed(result.text, result.detail, now))
            else:
                assert result is not None
                effects = self._election.answered(request.tag, result, now)
                self._log_notices(self._notices.answered(request.transaction, now))
            self._log_leader(now)
            self._perform(effects)

    def _drain_writer(self, limit: int) -> None:
        for steps, _ in self._writer.results():
            if self._election.state == FOLLOWING:
                self._handle(
                    DecisionsApplied([decision for step in steps for decision in step.entry.decisions])
                )
            self._perform(self._election.entries_applied(steps, lease_clock()))
            self._report_persisted(self._election.acknowledge(steps))

    def _log_leader(self, now: float) -> None:
        if self._election.state == FOLLOWING:
            refusal = self._election.refusal(now)
            is_heard = refusal is not None and bool(refusal.leader)
            self._log_notices(self._notices.follows(self._election.leader, is_heard, now))

    def _log_notices(self, notices: Sequence[Log]) -> None:
        for line in notices:
            _log.log(logging.getLevelNamesMapping()[line.level.upper()], "%s", line.text)

    def _perform(self, effects: Effects) -> None:
        for effect in effects:
            self._perform_by[type(effect)](effect)

    def _do_take_in(self, effect: ApplyEntries) -> None:
        if not self._writer.submit("steps", effect.steps, 1):
            raise RuntimeError(f"write queue overflow: over {QUEUE_DECISIONS} log entries wait for the disk")
        for step in effect.steps:
            self.on_durable(step.entry)
        durable = self._election.acknowledge(effect.steps)
        self._store.coming(durable)
        self._report_persisted(durable)

    def _report_persisted(self, steps: Sequence[LogStep]) -> None:
        for step in steps:
            for decision in step.entry.decisions:
                self._handle(Persisted(decision.number))

    def _do_leave(self, effect: EndRun) -> None:
        if effect.error:
            _log.error("%s", effect.text)
        else:
            _log.warning("%s; this balancer restarts as a standby", effect.text)
        self._leave(effect)
