"""Random writes to a few buckets, planned by the real history planner."""

from random import Random

from msgspec.structs import replace

from dws.balancer.core.clock import Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.history.planner import HistoryPlanner
from dws.catalog.catalog import Catalog
from dws.catalog.listing import revisions_of
from dws.protocol.messages import NULL_VERSION, Action, ObjectLock, Step
from dws.protocol.names import MULTIPART_PARTS
from dws.sim.environment.disks import CatalogDisk
from dws.stores.interface import Decision
from dws.tenancy.records import ENABLED, SUSPENDED, Bucket, Identity, Lineage, LockSettings
from tests.balancer.desk import page, record
from tests.tenancy.test_config import stored

BEGAN_AT = 1_800_000_000
FILES = ["/top", "/b/a", "/b/a b", "/b/a/1", "/b/a/é", "/b/_headers", "/b-2/a", "/plain/a"]
NAMES = [*FILES, "/_dws/audit/1", f"{MULTIPART_PARTS}b/upload/1"]


class RandomDecisions:
    """One second passes with each decision."""

    def __init__(self, rng: Random) -> None:
        self.now = 0
        self.clock = Clock(None, 0.0, 0.0, 0.0)
        self._rng = rng
        self._queue = CommitQueue(CatalogDisk(Random(0)).open())

    def next(self, catalog: Catalog) -> Decision:
        """Return a decision that the planner has accepted for this catalog."""
        self.now += 1
        self.clock.tick(float(BEGAN_AT + self.now), self.now)
        planner = HistoryPlanner(catalog, self._queue, self.clock)
        while True:
            decision = Decision(0, bytes(16), self.now, [], [], 0.0)
            steps = self._draw(catalog, decision)
            if not planner.plan(decision, self.now, {it.name: page(it.name) for it in decision.puts}, steps):
                self._queue.submit(decision, lambda number, now: [])
                return decision

    def _draw(self, catalog: Catalog, decision: Decision) -> list[Step]:
        rng = self._rng
        if (draw := rng.random()) < 0.1 or self.now < 4:
            decision.puts.append(stored(self._bucket(), self.now))
        elif draw < 0.4:
            for name in rng.sample(NAMES, rng.randint(1, 4)):
                made = record(name, self.now, bytes(rng.randrange(9)))
                expires = rng.choice([0, BEGAN_AT + self.now + rng.randrange(9)])
                decision.puts.append(replace(made, expires=expires, copies=rng.choice([0, 0, 3])))
        elif draw < 0.47:
            decision.removes = rng.sample(NAMES, 2)
        else:
            name, action = rng.choice(FILES), rng.choice([*Action, Action.RESTORE, Action.DELETE])
            versions = [NULL_VERSION, *(it.version for it in revisions_of(catalog, name))]
            count = rng.randint(1, 3) if action in (Action.DELETE, Action.PURGE, Action.RELIST) else 1
            lock, tags = ObjectLock(legal_hold=rng.random() < 0.3), f"k={rng.randrange(2)}"
            return [Step(action, name, it, lock=lock, tags=tags) for it in rng.choices(versions, k=count)]
        return []

    def _bucket(self) -> Bucket:
        rng = self._rng
        bucket = Bucket(rng.choice(["/", "b", "b", "b-2"]), history_s=rng.choice([None, 0, 3_600, 3_600]))
        if bucket.name == "/":
            return bucket
        identity = Identity(BEGAN_AT, rng.choice([0, self.now // 2, self.now]))
        versioning = rng.choice(["", ENABLED, ENABLED, SUSPENDED])
        locks = LockSettings() if versioning == ENABLED else None
        return replace(bucket, versioning=versioning, object_lock=locks, lineage=Lineage(identity))
