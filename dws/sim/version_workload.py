"""The workload of a simulation with history: clients also restore, delete, lock, tag and read versions."""

from functools import partial
from random import Random
from typing import Final

from blake3 import blake3

from dws.client.batching.caller import Caller
from dws.client.operation import Operation, SimpleRequest
from dws.client.outbox import PutItem
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch, RevisePages
from dws.protocol.extras import pack_extra
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ANY, LOCK_MODES, Action, ObjectLock, Step, Versions, View
from dws.sim.cluster import Cluster
from dws.sim.environment.buckets import bucket_of, page_names
from dws.sim.environment.observer import LIST_VERSIONS, PUT, READ_VERSION, REVISE, ClientCall
from dws.sim.environment.wall_clock import true_time
from dws.sim.processes.client_node import ClientNode, LeaseHolderNode, VersionVisit
from dws.sim.workload import SimulatedSource, Workload
from dws.tenancy.records import extra_of, page_of

#: The fraction of calls that concern versions. The others are those of the ordinary workload.
_SHARE: Final = 0.5
_ACTIONS: Final = (Action.RESTORE, Action.DELETE, Action.PURGE, Action.REMOVE, Action.TAG, Action.RELIST)
_ACTION_WEIGHTS: Final = (3, 3, 2, 1, 1, 1)
_LOCK_ACTIONS: Final = (Action.RETAIN, Action.RETAIN, Action.HOLD)
#: Retention periods. The longest outlasts every run, but not a clock that is a year ahead.
_RETAIN_S: Final = (0.5, 3.0, 10.0, 30 * 86_400.0)
_TIMEOUT_S: Final = 5.0


class VersionWorkload(Workload):
    def __init__(self, world: Cluster) -> None:
        super().__init__(world)
        self.names = page_names(world.options.pages)
        self._rng_versions = Random(f"versions {world.seed}")
        self._tracked = [name for name in self.names if bucket_of(world.buckets, name)]
        self._lockable = [
            name for name in self.names if (bucket := bucket_of(world.buckets, name)) and bucket.object_lock
        ]

    def create_buckets(self) -> ClientCall:
        """Start a put of the buckets' settings."""
        client, buckets = self._world.clients[0], self._world.buckets.values()
        call = self._new(client, PUT, [page_of(bucket) for bucket in buckets])
        call.pages = dict.fromkeys(call.names, b"")
        items = [_item(page_of(bucket), b"", extra=pack_extra(extra_of(bucket))) for bucket in buckets]
        self._run(client, call, self._put_items(client, call, items))
        return call

    def read_version(self, name: str, version: int) -> ClientCall:
        """Make the first client read one version of a page."""
        client = self._world.clients[0]
        call = self._new(client, READ_VERSION, [name])
        self._run(client, call, self._stream_version(client, call, version))
        return call

    def _begin(self, client: ClientNode) -> None:
        rng = self._rng_versions
        if not self._working or rng.random() >= _SHARE:
            super()._begin(client)
            return
        kind = rng.choices([REVISE, READ_VERSION, LIST_VERSIONS, PUT], [8, 3, 1, 1])[0]
        call = self._new(client, kind, [rng.choice(self._lockable if kind == PUT else self._tracked)])
        self._run(client, call, self._operation(client, call), self.schedule_next)

    def _visit(self, holder: LeaseHolderNode) -> None:
        super()._visit(holder)
        world, name = self._world, self._rng_visits.choice(self._tracked)
        call = ClientCall(holder.name, LIST_VERSIONS, [name], world.now, world.revealed)
        request = Versions(name, View.ALL, LIST_MAX_ENTRIES, exact=True)
        self._run(holder, call, VersionVisit(holder, world.now + _TIMEOUT_S, request))

    def _operation(self, client: ClientNode, call: ClientCall) -> Operation:
        name = call.names[0]
        if call.kind == REVISE:
            return self._revise(client, call)
        if call.kind == READ_VERSION:
            return self._stream_version(client, call, self._some_version(name))
        if call.kind == LIST_VERSIONS:
            request = Versions(name, View.ALL, LIST_MAX_ENTRIES, exact=True)
            return SimpleRequest(client.directory, self._world.now + _TIMEOUT_S, request)
        call.pages, call.lock = {name: self._rng_versions.randbytes(20)}, self._some_lock()
        return self._put_items(client, call, [_item(name, call.pages[name], lock=call.lock)])

    def _put_items(self, client: ClientNode, call: ClientCall, items: list[PutItem]) -> Operation:
        call.copies = self._world.options.copies
        deadline = self._world.now + _TIMEOUT_S
        return PutBatch(client.directory, deadline, partial(self.new_id, call), items, call.copies)

    def _stream_version(self, client: ClientNode, call: ClientCall, version: int) -> Operation:
        call.wanted = version
        return StreamPage(client.directory, self._world.now, _TIMEOUT_S, call.names[0], version=version)

    def _revise(self, client: ClientNode, call: ClientCall) -> Operation:
        rng = self._rng_versions
        names = rng.choices(self._tracked, k=rng.choice([1, 1, 1, 2, 3]))
        call.names = list(dict.fromkeys(names))
        call.conditions = {name: self._world.truth.get(name, 0) for name in call.names if rng.random() < 0.2}
        call.steps = [self._some_step(name, call.conditions.get(name, ANY)) for name in names]
        call.bypass_governance = rng.random() < 0.2
        deadline, new_id = self._world.now + self._deadline_s(), partial(self.new_id, call)
        return RevisePages(client.directory, deadline, new_id, call.steps, call.bypass_governance)

    def _some_step(self, name: str, condition: int) -> Step:
        rng, version = self._rng_versions, self._some_version(name)
        if name in self._lockable and rng.random() < 0.4:
            return Step(rng.choice(_LOCK_ACTIONS), name, version, condition, self._some_lock())
        action = rng.choices(_ACTIONS, _ACTION_WEIGHTS)[0]
        markers = [
            key[1]
            for key, stored in self._world.catalog.history.items()
            if key[0] == name and stored.revision.is_marker
        ]
        if action is Action.DELETE and markers and rng.random() < 0.3:
            version = rng.choice(markers)
        tags = f"n={rng.randrange(1_000)}" if action is Action.TAG else ""
        return Step(action, name, version, condition, tags=tags)

    def _some_version(self, name: str) -> int:
        """Return a version that the page has, or sometimes one that it may have lost or never had."""
        rng, world = self._rng_versions, self._world
        keys = world.contents if rng.random() < 0.1 else world.stored.values()
        return rng.choice([version for other, version in keys if other == name] or [1])

    def _some_lock(self) -> ObjectLock:
        rng = self._rng_versions
        has_hold = rng.random() < 0.3
        if rng.random() < 0.2:
            return ObjectLock(legal_hold=has_hold)
        until = true_time(self._world.now) + rng.choice(_RETAIN_S)
        return ObjectLock(rng.choice(LOCK_MODES), until, has_hold)

    def _note_result(self, call: ClientCall, operation: Operation | Caller) -> None:
        if call.kind == LIST_VERSIONS:
            call.listed = [each.version for each in operation.result.versions]
        else:
            super()._note_result(call, operation)


def _item(name: str, data: bytes, *, extra: bytes = b"", lock: ObjectLock | None = None) -> PutItem:
    digest = blake3(data).digest()
    return PutItem(name, SimulatedSource(data), len(data), digest, packed_extra=extra, lock=lock)
