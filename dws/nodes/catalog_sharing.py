"""A balancer's part in keeping a current catalog on every host's disk.

The leader feeds the other hosts, and a standby polls the leader. Both record when their own catalog was last
known to be current, because the host's gateway reads it while no balancer answers.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from dws.balancer.balancer import Balancer
from dws.balancer.catalog_feed import POLL_S, Backlog, CatalogFeed, Point
from dws.balancer.request_router import RequestRouter
from dws.catalog.disk import freshness
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.nodes.catalog.backup_snapshots import BackupSnapshots
from dws.nodes.catalog_snapshots import CatalogSnapshots
from dws.nodes.directives import Directives
from dws.protocol import messages
from dws.protocol.effects import Answer
from dws.protocol.messages import Follow, Followed, encode
from dws.runtime.endpoints import SERVERS_OFFSET, with_offset
from dws.stores.interface import Decision, LogEntry

_REPLY_TIMEOUT_S: Final = 1.5
_RETRY_S: Final = 0.1
#: While nothing changes, the time of the catalog is recorded this often. Each record dirties a disk block.
_RECORD_S: Final = 3.0


class CatalogSharing:
    """Serves snapshots and the feed of a balancer's catalog. Use it only in the event loop.

    Args:
        call: Sends a request to an endpoint, with a deadline. The result must be passed to `on_reply`.
    """

    def __init__(
        self, store: LmdbCatalogStore, name: str, directives: Directives | None, router: RequestRouter,
        call: Callable[[str, bytes, float], object],
    ) -> None:  # fmt: skip
        self._store = store
        self._name = name
        self._router = router
        self._call = call
        self.read_log: Callable[[], None] = lambda: None
        """Makes a standby read the log in etcd without delay."""
        self.on_leader_reply: Callable[[bool], None] = lambda is_quiet: None
        """Called after each of a standby's polls, with False if the poll has failed."""
        self._is_shared = isinstance(store, SharedLmdbCatalogStore)
        # A single balancer has recorded its start already, and the copies have yet to hear of it.
        start = Point(store.head.epoch if self._is_shared else store.head.epoch - 1, store.head.decision)
        self.feed = CatalogFeed(Backlog(start), self._leader, store.knows_start, time.monotonic())
        if directives is not None:
            self.direct(directives)
        if not self._is_shared:
            self.committed([])
        self._snapshots = CatalogSnapshots(store)
        router.feed, router.read_catalog = self.feed, self._snapshots.answer
        self._backup_snapshots = BackupSnapshots(store)
        router.read_snapshot = self._backup_snapshots.answer
        # The disk may hang, so another thread records the time, once at a time.
        self._thread = ThreadPoolExecutor(1, "dws-freshness")
        self._recording: Future[None] | None = None
        self._recorded = -1, freshness.NEVER
        """The last recorded goal."""
        self._goal: tuple[int, float] | None = None
        """A decision that is not on the disk yet, and the Unix time at which it was the latest."""
        self._reported = -1
        self._check_at = 0.0
        self._is_asking = False
        self._is_following = False

    def direct(self, directives: Directives) -> None:
        self.feed.hosts = directives.last_known_hosts
        self.feed.successor = directives.successor
        self.feed.backlog.is_wanted = directives.has_catalog_copies

    def committed(self, decisions: list[Decision]) -> None:
        """Feed a single balancer's durable decisions to the other hosts."""
        head, now = self._store.head, time.monotonic()
        self.feed.append(LogEntry(b"", head.cluster, head.epoch, head.nonce, decisions), now)
        for decision in decisions:
            self.feed.note_unshared(decision, now)

    def on_round(self, now: float) -> list[Answer]:
        stored = self._store.head.decision if self._is_shared else self.feed.backlog.end.decision
        is_due = now >= self._check_at and not self._is_asking
        if is_due or stored != self._reported:
            self._reported = stored
            self.feed.reached(self._name, stored, now)
        if is_due:
            self._check(now)
            self._backup_snapshots.expire(now)
        if self._goal is not None and stored >= self._goal[0]:
            self._record(*self._goal)
            self._goal = None
            self._ask_leader(now)
        return self.feed.poll(now) if now >= self.feed.wake_at else []

    def on_reply(self, body: memoryview | None, now: float) -> None:
        """Handle the leader's reply to a standby's poll, or None after a timeout."""
        try:
            reply = None if body is None else messages.decode_server_reply(body)
        except messages.MalformedMessage:
            reply = None
        self._is_asking, self._is_following = False, isinstance(reply, Followed)
        self.on_leader_reply(isinstance(reply, Followed) and reply.is_quiet)
        if isinstance(reply, Followed):
            self._await(reply.decision, now)
            if reply.decision > self._store.head.decision:
                self.read_log()
        else:
            self._check_at = now + _RETRY_S

    def close(self) -> None:
        self._snapshots.close()
        self._backup_snapshots.close()
        self._thread.shutdown()

    def _leader(self) -> Balancer | None:
        machine = self._router.machine
        if not isinstance(machine, Balancer) or self._router.may_be_deposed():
            return None
        return None if _is_incomplete(machine) or machine.members.doubt() else machine

    def _check(self, now: float) -> None:
        self._check_at = now + _RETRY_S
        machine = self._router.machine
        if not isinstance(machine, Balancer):
            self._ask_leader(now)
        elif _is_incomplete(machine):
            self._goal = None
            self._record(-1, freshness.NEVER)
        elif self._leader() is not None:
            self._await(self.feed.backlog.end.decision, now)

    def _await(self, decision: int, now: float) -> None:
        # An earlier goal stays, or a disk that always lags a little would never reach one.
        self._goal = self._goal or (decision, time.time())
        self._check_at = now + POLL_S

    def _ask_leader(self, now: float) -> None:
        """Send a poll, if another balancer leads."""
        refusal = self._router.log_refusal() if self._router.log_refusal else None
        if refusal and refusal.leader and not self._is_asking:
            self._is_asking, head = True, self._store.head
            poll = Follow(self._name, head.epoch, head.nonce, head.decision, may_wait=self._is_following)
            self._call(with_offset(refusal.leader, SERVERS_OFFSET), encode(poll), now + _REPLY_TIMEOUT_S)

    def _record(self, decision: int, at: float) -> None:
        is_recent = decision == self._recorded[0] and 0 < at - self._recorded[1] < _RECORD_S
        if not is_recent and (self._recording is None or self._recording.done()):
            self._recorded = decision, at
            self._recording = self._thread.submit(freshness.confirm, self._store.path, at)


def _is_incomplete(balancer: Balancer) -> bool:
    """Return True if the catalog is known to lack acknowledged changes."""
    return balancer.members.behind is not None or balancer.closure.is_closed or balancer.late.is_recovering
