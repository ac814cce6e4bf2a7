"""The simulated clients' workload: random puts, removals, gets and streams, with a record of each outcome."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from blake3 import blake3
from msgspec.structs import replace

from dws.client.batching.caller import Caller
from dws.client.batching.shared_put import TicketedPut
from dws.client.download import ReadPages
from dws.client.operation import Operation
from dws.client.operation import SimpleRequest as Request
from dws.client.outbox import PutItem, SpoolSource
from dws.client.page_stream import StreamPage
from dws.client.spans import SpanSource
from dws.client.upload import RemovePages
from dws.errors import Conflict, NotFound, OutcomeUnknown
from dws.protocol.limits import INLINE_MAX_BYTES, KIB, MIB, SPOOL_NUMBER_MIN
from dws.protocol.messages import (
    ABSENT,
    ANY,
    Drain,
    Forget,
    List,
    Rebalance,
    Resume,
    Span,
    SpoolFile,
    Stat,
    Status,
)
from dws.protocol.names import MULTIPART_PARTS
from dws.protocol.page_hash import PageHash
from dws.sim.cluster import Cluster
from dws.sim.environment.observer import (
    ASK,
    CONFLICT,
    CRASHED,
    DONE,
    FAILED,
    GET,
    MISSING,
    PUT,
    REMOVE,
    STREAM,
    UNKNOWN,
    ClientCall,
)  # fmt: skip
from dws.sim.processes.client_node import ClientNode, LeaseHolderNode, Visit
from dws.stores.interface import Decision

_KINDS: Final = (PUT, REMOVE, GET, STREAM, ASK)
_WEIGHTS: Final = (8, 2, 5, 2, 1)
_OUTCOMES: Final = ((OutcomeUnknown, UNKNOWN), (Conflict, CONFLICT), (NotFound, MISSING))
#: Page sizes for one put, and their weights. They cover both inline pages and pages stored as separate files.
_SIZES: Final = ((0, 5), (5, 100), (100 * KIB, 300 * KIB))
_SIZE_WEIGHTS: Final = (4, 8, 1)
#: The sizes of large pages: at the limit of a single chunk, and above it.
_LARGE_SIZES: Final = (MIB, MIB + 1, 3 * MIB - 1)
_STAT_NAMES: Final = 100
_ASK_S: Final = 5.0
#: The longest time until a spooled upload has arrived.
_ARRIVAL_S: Final = 2.5
#: The maximum time between two reads at a lease holder.
_VISIT_S: Final = 0.15
_VISITOR_WAITS_S: Final = 0.9
#: There are few distinct contents, so that pages are often put again unchanged.
_CONTENTS: Final = 3
#: The fraction of a gateway's shared writes of one page that are removals.
_REMOVALS_SHARE: Final = 0.3
#: For callers that share a client: the fraction of puts, the fraction cancelled, and the cancellation delays.
_PUTS_SHARE: Final = 0.4
_CANCEL_SHARE: Final = 0.15
_CANCEL_DELAYS_S: Final = (0.003, 0.05, 1.0)


#: A callback that runs after a client's call has finished.
_Then = Callable[[ClientNode], None] | None


class SimulatedSource:
    """An in-memory data source for a put."""

    def __init__(self, data: bytes, rereadable: bool = True) -> None:
        self.data = data
        self.rereadable = rereadable
        self.read_to = 0

    def read(self, offset: int, length: int) -> bytes:
        assert self.rereadable or offset >= self.read_to, "this source cannot be read twice"
        self.read_to = offset + 1
        return self.data[offset : offset + length]


class SimulatedSpool(SpoolSource):
    """A gateway's file for an upload. The content arrives in two halves."""

    def __init__(self, data: bytes, servers: list[int]) -> None:
        super().__init__(servers)
        self.data = data

    def read(self, offset: int, length: int) -> bytes:
        if self.file is None and offset + length > len(self.data) // 2:
            raise BlockingIOError
        return self.data[offset : offset + length]


class Workload:
    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._rng = world.rng_work
        self._rng_visits = Random(f"visits {world.seed}")
        self._rng_callers = Random(f"callers' work {world.seed}")
        self._rng_spans = Random(f"spans {world.seed}")
        self._rng_gateways = Random(f"gateways' writes {world.seed}")
        self._call_of: dict[Caller, ClientCall] = {}
        self.names = [f"/page-{number}" for number in range(world.options.pages)]
        if world.options.spans:
            # Every other page is a part of a multipart upload, which servers assemble in parallel.
            self.names[1::2] = [f"{MULTIPART_PARTS}bucket/id{name}" for name in self.names[1::2]]
        self.calls: dict[bytes, ClientCall] = {}
        """For each write batch id, the client's put or removal that sent the batch."""
        self.open: dict[ClientCall, ClientNode] = {}
        self.ended = 0
        self.large_sizes: tuple[int, ...] = _LARGE_SIZES
        self._working = False
        self._make: dict[str, Callable[[ClientNode, ClientCall], Operation]] = {
            PUT: self._put, REMOVE: self._remove, GET: self._get, STREAM: self._stream, ASK: self._ask,
        }  # fmt: skip

    def begin(self) -> None:
        self._working = True
        for client in [*self._world.clients, *self._world.gateways]:
            self.start_client(client)

    def put_once(self, name: str) -> None:
        """Start a put of a page that no other call uses."""
        client = self._world.clients[0]
        call = self._new(client, PUT, [name])
        call.pages = {name: name.encode()}
        self._run(client, call, self.put(client, call))

    def start_client(self, client: ClientNode) -> None:
        """Start the workload of a client that has just started."""
        self.schedule_next(client)
        if client is self._world.program:
            for _ in range(self._world.options.callers):
                self._think(client)

    def parts(self, decision: Decision) -> list[tuple[Decision, ClientCall]]:
        """Return a (page changes, client call) pair for each call that was batched into this commit."""
        if decision.batch in self.calls:
            return [(decision, self.calls[decision.batch])]
        calls = [self._call_of[caller] for caller in self._world.program.batches.get(decision.batch, ())]
        return [(_part_of(decision, call), call) for call in calls]

    def stop(self) -> None:
        """Stop starting new calls. Running calls continue."""
        self._working = False

    def schedule_next(self, client: ClientNode) -> None:
        if not self._working or not client.up:
            return
        if isinstance(client, LeaseHolderNode):
            client.host.after(self._rng_visits.random() * _VISIT_S, self._visit, client)
        else:
            wait_s = self._rng.random() * 2 * self._world.options.think_s
            client.host.after(wait_s, self._begin, client)

    def crashed(self, client: ClientNode) -> None:
        """Mark all running calls of a crashed client as crashed."""
        for call in [call for call, caller in self.open.items() if caller is client]:
            self._end(call, CRASHED, "the client crashed")

    def _begin(self, client: ClientNode) -> None:
        if self._working:
            kind = self._rng.choices(_KINDS, _WEIGHTS)[0]
            call = self._new(client, kind, [])
            operation = self._make[kind](client, call)
            self._run(client, call, operation, self.schedule_next)

    def _visit(self, holder: LeaseHolderNode) -> None:
        """Start a read at a caching gateway, and schedule the next one without waiting for the result."""
        rng, world = self._rng_visits, self._world
        # Reads overlap, so a partitioned gateway keeps serving from its cache while other reads wait.
        names = rng.sample(self.names, rng.randint(1, 2))
        call = ClientCall(holder.name, GET, names, world.now, world.revealed)
        self._run(holder, call, Visit(holder, world.now + _VISITOR_WAITS_S, call.names))
        self.schedule_next(holder)

    def _run(self, client: ClientNode, call: ClientCall, operation: Operation, then: _Then = None) -> None:
        self.open[call] = client
        self._world.observer.called(call)
        client.run(operation, lambda _: self._done(client, call, operation, then))

    def _new(self, client: ClientNode, kind: str, names: list[str]) -> ClientCall:
        now, stale_s = self._world.clock.now, client.max_stale_s
        since = self._world.known_at(now - stale_s)
        return ClientCall(client.name, kind, names, now, since, max_stale_s=stale_s)

    def _done(self, client: ClientNode, call: ClientCall, operation: Operation | Caller, then: _Then) -> None:
        error = operation.error
        if error is None:
            self._note_result(call, operation)
            self._end(call, DONE)
        else:
            outcome = next((outcome for kind, outcome in _OUTCOMES if isinstance(error, kind)), FAILED)
            self._end(call, outcome, repr(error))
        if then is not None:
            then(client)

    def _note_result(self, call: ClientCall, operation: Operation | Caller) -> None:
        if call.kind == PUT:
            call.versions = dict.fromkeys(call.names, operation.result.version)
        elif isinstance(operation, Visit):
            pages = zip(call.names, operation.result, strict=True)
            call.versions = {name: page[0] if page else 0 for name, page in pages}
        elif call.kind == GET:
            small, large = operation.result
            call.got = dict(small)
            call.versions = {page.name: page.version for page in large}
        elif isinstance(operation, StreamPage):
            call.got = {call.names[0]: b"".join(operation.ready)}
            call.versions = {call.names[0]: operation.result.version}

    def _end(self, call: ClientCall, outcome: str, error: str = "") -> None:
        del self.open[call]
        self.ended += 1
        call.ended = self._world.clock.now
        call.outcome = outcome
        call.error = error
        self._world.observer.returned(call)

    def new_id(self, call: ClientCall) -> bytes:
        batch = self._rng.randbytes(16)
        call.batches.append(batch)
        self.calls[batch] = call
        return batch

    def _deadline_s(self) -> float:
        return self._rng.uniform(1, 10)

    def _condition(self, name: str) -> int:
        return self._rng.choices([ANY, ABSENT, self._world.truth.get(name, 0)], [6, 1, 2])[0]

    def _put(self, client: ClientNode, call: ClientCall) -> Operation:
        rng = self._rng
        call.names = rng.sample(self.names, rng.randint(1, 4))
        sizes: tuple[int, ...] = rng.choices(_SIZES, _SIZE_WEIGHTS)[0]
        if rng.random() < self._world.options.large:
            call.names, sizes = call.names[:1], self.large_sizes
        call.pages = {name: bytes([rng.randint(1, _CONTENTS)]) * rng.choice(sizes) for name in call.names}
        alone = len(call.names) == 1 and rng.random() < 0.5
        return self.put(client, call, known=not alone, rereadable=not alone or rng.random() < 0.5)

    def put(
        self, client: ClientNode, call: ClientCall, known: bool = True, rereadable: bool = True
    ) -> Operation:
        """Build the client operation that uploads the content in `call.pages`."""
        rng = self._rng
        items = []
        for name, data in call.pages.items():
            size, digest = (len(data), blake3(data).digest()) if known else (-1, b"")
            items.append(
                PutItem(name, SimulatedSource(data, rereadable), size, digest, self._condition(name))
            )
        for item in items:
            if self._world.options.spans and rereadable and self._rng_spans.random() < 0.5:
                self._make_of_spans(item, call)
        call.conditions = {item.name: item.condition for item in items if item.condition != ANY}
        call.copies = self._world.options.copies
        deadline = self._world.clock.now + self._deadline_s()
        watch = rng.choice([None, lambda stored, expected: None])
        new_id = partial(self.new_id, call)
        put = partial(
            TicketedPut, client.directory, deadline, new_id, items, call.copies, on_stored=watch,
            direct=rng.random() < 0.5,
        )  # fmt: skip
        if not client.directory.is_node or isinstance(items[0].source, SpanSource):
            return put()
        for item in items:
            item.is_forced = not isinstance(item.source, SpanSource)
        data = call.pages[items[0].name]
        if len(items) > 1 or len(data) <= INLINE_MAX_BYTES:
            return put()
        server = self._rng_gateways.randint(1, len(self._world.servers))
        items[0].source, items[0].size, items[0].digest = SimulatedSpool(data, [server]), len(data), b""
        operation, arrival_s = put(direct=False), self._rng_gateways.random() * _ARRIVAL_S
        client.host.after(arrival_s, self._arrived, client, operation, items[0])
        return operation

    def _arrived(self, client: ClientNode, operation: Operation, item: PutItem) -> None:
        """Complete a spool, and give its file a name, which a restart of the web server removes."""
        number, digests = SPOOL_NUMBER_MIN + self._rng_gateways.getrandbits(32), PageHash()
        digests.update(item.source.data)
        item.digest, item.source.file = digests.digest(), SpoolFile(number, digests.digest_list(), b"")
        for server in self._world.servers:
            server.disk.spools[number] = item.source.data
        client.nudge(operation)

    def _make_of_spans(self, item: PutItem, call: ClientCall) -> None:
        """Change a simulated put so that its content is copied from random byte ranges of stored pages. Other
        clients may overwrite those pages before the copy, which tests that race."""
        rng, contents = self._rng_spans, self._world.contents
        visible = [key for key in self._world.truth.items() if key in contents]
        if not visible:
            return
        spans, data = [], b""
        for key in rng.choices(visible, k=rng.choice([1, 1, 3])):
            size = min(len(contents[key]), max(self.large_sizes) - len(data))
            start, end = rng.choice([[0, size], sorted(rng.choices(range(size + 1), k=2))])
            spans.append(Span(*key, start, end))
            data += contents[key][start:end]
        item.source, item.size, item.digest = SpanSource(spans), len(data), b""
        call.pages[item.name] = data

    def _remove(self, client: ClientNode, call: ClientCall) -> Operation:
        call.names = self._rng.sample(self.names, self._rng.randint(1, 2))
        conditions = {name: self._condition(name) for name in call.names}
        call.conditions = {name: expected for name, expected in conditions.items() if expected != ANY}
        deadline = self._world.clock.now + self._deadline_s()
        return RemovePages(client.directory, deadline, partial(self.new_id, call), conditions)

    def _get(self, client: ClientNode, call: ClientCall) -> Operation:
        call.names = self._rng.sample(self.names, self._rng.randint(1, 4))
        return ReadPages(client.directory, self._world.clock.now + self._deadline_s(), call.names)

    def _stream(self, client: ClientNode, call: ClientCall) -> Operation:
        call.names = [self._rng.choice(self.names)]
        return StreamPage(client.directory, self._world.clock.now, self._deadline_s(), call.names[0])

    def _ask(self, client: ClientNode, call: ClientCall) -> Operation:
        names = [server.server_name for server in self._world.servers]
        server = self._rng.choice([*names, *(app.app_name for app in self._world.apps)])
        spread = [Rebalance(), Rebalance(), Rebalance(stop=True)] if self._world.options.rebalance else []
        message = self._rng.choice([
            Status(), Stat(self.names[:_STAT_NAMES]), List("/", "", 100),
            Drain(server), Resume(server), Forget(server, force=True), *spread,
        ])  # fmt: skip
        return Request(client.directory, self._world.clock.now + _ASK_S, message)

    def ask(self, message: object) -> None:
        """Send an operator's request, without which the cluster would not converge."""
        client = self._world.clients[0]
        call = self._new(client, ASK, [])
        deadline = self._world.clock.now + _ASK_S
        self._run(client, call, Request(client.directory, deadline, message))

    def _think(self, client: ClientNode) -> None:
        """Schedule the next call of a simulated program whose concurrent callers share one client. Most calls
        start at the same instant as others, to test request batching."""
        rng, beat_s = self._rng_callers, 2 * self._world.options.think_s
        wait_s = rng.random() * beat_s if rng.random() < 0.4 else beat_s - self._world.now % beat_s
        client.host.after(wait_s, self._share)

    def _share(self) -> None:
        if not self._working:
            return
        rng, program, now = self._rng_callers, self._world.program, self._world.now
        kind = PUT if rng.random() < _PUTS_SHARE else GET
        names, is_gateway = rng.sample(self.names, rng.choice([1, 1, 2])), program.directory.is_node
        if is_gateway and kind == PUT and len(names) == 1 and self._rng_gateways.random() < _REMOVALS_SHARE:
            kind = REMOVE
        call = self._new(program, kind, names)
        on_done = partial(self._done, program, call, then=self._think)
        timeout_s = rng.choice([rng.uniform(0, 2), rng.uniform(1, 10)])
        if kind == GET:
            caller = program.gathering.get(call.names, timeout_s, now, on_done)
        elif kind == REMOVE:
            caller = program.gathering.remove(names[0], timeout_s, now, on_done)
            self._call_of[caller] = call
        else:
            call.copies = self._world.options.copies
            items = []
            for name in call.names:
                data = call.pages[name] = bytes([rng.randint(1, _CONTENTS)]) * rng.choice([5, 100, 9 * KIB])
                digest = blake3(data).digest()
                items.append(PutItem(name, SimulatedSource(data), len(data), digest, is_forced=is_gateway))
            caller = program.gathering.put(items, call.copies, 0.0, now + timeout_s, timeout_s, now, on_done)
            self._call_of[caller] = call
        self.open[call] = program
        self._world.observer.called(call)
        if rng.random() < _CANCEL_SHARE:
            program.host.after(rng.random() * rng.choice(_CANCEL_DELAYS_S), self._leave, caller, call)
        program.arm()

    def _leave(self, caller: Caller, call: ClientCall) -> None:
        """Simulate one caller of a shared client cancelling its call. The call is recorded as crashed."""
        if call in self.open:
            self._world.program.leave(caller)
            self._end(call, CRASHED, "the caller cancelled the call")
            self._think(self._world.program)

    def read_all(self, names: list[str]) -> list[ClientCall]:
        """Make the first client read every page: all small pages in one get, and each page as a stream."""
        client = self._world.clients[0]
        now = self._world.clock.now
        calls = []
        if names:
            call = self._new(client, GET, list(names))
            calls.append(call)
            self._run(client, call, ReadPages(client.directory, now + 5, call.names))
        for name in names:
            call = self._new(client, STREAM, [name])
            calls.append(call)
            self._run(client, call, StreamPage(client.directory, now, 5, name))
        return calls


def _part_of(decision: Decision, call: ClientCall) -> Decision:
    puts = [record for record in decision.puts if record.name in call.pages]
    return replace(decision, puts=puts, removes=[name for name in decision.removes if name in call.names])
