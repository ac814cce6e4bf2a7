"""A short scripted run of each pattern in virtual time, recorded as a sequence diagram.

The diagrams show the actual states and outputs of the real state machines.
"""

from collections.abc import Callable
from typing import Final

from patterns import pool as pools
from patterns.demos.drawing import Sequence
from patterns.fair import FairQueue
from patterns.heartbeat import Beater, Watcher, parse
from patterns.jobs import Dispatcher, Gate
from patterns.mutex import coordinator
from patterns.mutex.coordinator import Coordinator, Member
from patterns.mutex.interface import Effect, Granted, Lost, Machine, Send
from patterns.mutex.resource import Resource
from patterns.rendezvous import Rendezvous
from patterns.request_reply import Replier, Requester
from patterns.snapshot import Feed, Follower
from patterns.transfer import Transfer

_REALM: Final = b"demo of patterns"
_MUTEX_KINDS: Final = {
    coordinator.REQUEST: "REQUEST",
    coordinator.GRANT: "GRANT",
    coordinator.RELEASE: "RELEASE",
}


def request_reply() -> Sequence:
    """Example: two requests: one is answered at once, the other times out twice and then succeeds."""
    drawn = Sequence("requester", "replier")
    requester: Requester[str] = Requester(first_id=1)
    replier: Replier[str] = Replier()

    def ask(body: str, deadline: float) -> bytes:
        _, frame = requester.request(body.encode(), body, deadline)
        drawn.sent("requester", "replier", frame, f"deadline {deadline:g} s")
        return frame

    def take(reply: bytes) -> None:
        received = requester.receive(reply)
        drawn.sent("replier", "requester", reply)
        drawn.note("requester", f"{received[1]!r} is answered" if received else "late reply: dropped")

    first, second = ask("one", 1), ask("two", 1)
    token = replier.defer("requester", first)
    drawn.note("replier", f"{len(replier)} reply deferred")
    take(replier.reply(second, b"at once"))
    late = replier.resolve(token, b"late")[1]
    for _, tag in requester.expire(1.0):
        drawn.note("requester", f"1 s: {tag!r} expired")
    again = ask("one", 2)
    take(late)
    drawn.lost("replier", "requester", replier.reply(again, b"lost"))
    for _, tag in requester.expire(2.0):
        drawn.note("requester", f"2 s: {tag!r} expired")
    take(replier.reply(ask("one", 3), b"done"))
    return drawn


def heartbeat() -> Sequence:
    """Example: a peer that sends heartbeats, loses one of them, hangs, and later recovers."""
    drawn = Sequence("peer", "watcher")
    beater = Beater(_REALM, b"P" * 16, incarnation=1)
    watcher = Watcher(suspect_s=0.75, down_dead_s=3, dead_s=15, asleep_s=20)

    def note_changes(now: float, changes: list[tuple[bytes, str]]) -> None:
        for _, state in changes:
            drawn.note("watcher", f"{now:g} s: {state}")

    def beat(now: float) -> None:
        frame = beater.beat(b"")
        drawn.sent("peer", "watcher", frame)
        _, peer, incarnation, sequence, _ = parse(frame)
        lost = watcher.counters["lost-beats"]
        note_changes(now, watcher.beat(peer, incarnation, sequence, now))
        if watcher.counters["lost-beats"] > lost:
            drawn.note("watcher", f"{watcher.counters['lost-beats'] - lost} heartbeat was lost")

    watcher.join(b"P" * 16, 1, 0.0)
    drawn.sent("peer", "watcher", "registration request, process start 1")
    drawn.note("watcher", f"0 s: {watcher.state(b'P' * 16)}")
    beat(0.25)
    drawn.lost("peer", "watcher", beater.beat(b""))
    beat(0.75)
    drawn.note("peer", "hangs")
    for now in (1.0, 1.5, 5.0, 10.0, 15.75):
        note_changes(now, watcher.poll(now))
    drawn.note("peer", "resumes")
    beat(16.0)
    return drawn


def jobs() -> Sequence:
    """Example: a job that is resent after its worker restarts, and again after its report is lost."""
    drawn = Sequence("dispatcher", "worker")
    dispatcher: Dispatcher[str] = Dispatcher(_REALM, 1, window=2, backlog_max=10, reissue_s=5)
    gate = Gate(_REALM, incarnation=1)
    gate.welcome(_REALM, 1)

    def let_in(frame: bytes) -> str | None:
        body = gate.accept(frame)
        drawn.sent("dispatcher", "worker", frame)
        drawn.note("worker", "rejected" if body is None else f"runs {bytes(body).decode()!r}")
        return None if body is None else bytes(body).decode()

    def report(job: str | None) -> None:
        if job is not None and dispatcher.done(job):
            drawn.sent("worker", "dispatcher", f"{job!r} is done")
            drawn.note("dispatcher", f"jobs left: {len(dispatcher)}")

    dispatcher.worker(1)
    for job in ("A", "B"):
        dispatcher.add(job, job.encode())
    first, second = dispatcher.poll(0.0)
    report(let_in(first))
    drawn.note("worker", "the worker is killed and restarts while the next job is in flight")
    gate = Gate(_REALM, incarnation=2)
    gate.welcome(_REALM, 1)
    drawn.sent("worker", "dispatcher", "registration, worker start 2")
    dispatcher.worker(2)
    let_in(second)
    [again] = dispatcher.poll(1.0)
    let_in(again)
    drawn.lost("worker", "dispatcher", "'B' is done")
    [once_more] = dispatcher.poll(dispatcher.wake_at() or 0.0)
    drawn.note("dispatcher", f"6 s: {dispatcher.counters['overdue']} job is overdue")
    report(let_in(once_more))
    return drawn


def transfer() -> Sequence:
    """Example: a download of five chunks, three at a time. One fails and is fetched from another source."""
    drawn = Sequence("reader", "first", "second")
    moving = Transfer(size=45, chunk_bytes=10, credit_bytes=30)

    def ask(source: str) -> list[int]:
        chunks = moving.ask()
        for offset, length in chunks:
            drawn.sent("reader", source, f"read {length} bytes at {offset}")
        if not moving.ask():
            drawn.note("reader", f"{moving.outstanding} chunks in flight; no more can be requested now")
        return [offset for offset, _ in chunks]

    def arrive(source: str, offset: int) -> None:
        drawn.sent(source, "reader", f"bytes at {offset}")
        ready = moving.arrive(offset)
        buffered = f"buffers the chunk at offset {offset} until earlier chunks arrive"
        drawn.note("reader", f"delivers {ready}" if ready else buffered)

    ask("first")
    arrive("first", 10)
    drawn.lost("first", "reader", "bytes at 0")
    moving.fail(0)
    drawn.note("reader", "the chunk at 0 failed and is retried before any new chunk")
    ask("second")
    arrive("second", 0)
    last = ask("second")
    arrive("first", 20)
    for offset in reversed(last):
        arrive("second", offset)
    drawn.note("reader", f"done: {moving.done}, {moving.position} bytes")
    return drawn


def snapshot() -> Sequence:
    """Example: a replica that loads data, applies updates, misses one, and resyncs after diverging."""
    drawn = Sequence("follower", "publisher")
    follower, feed = Follower(behind_s=1), Feed(pause_s=0.1)
    feed.number = 7

    def state() -> None:
        part = "" if follower.part is None else f", part {follower.part}"
        drawn.note("follower", f"{follower.state}, at {follower.applied}{part}")

    def push(now: float, *, lost: bool = False) -> None:
        after = feed.poll(now)
        if after is None:
            return
        text = f"updates {after + 1} to {feed.number}"
        if lost:
            drawn.lost("publisher", "follower", text)
            feed.unanswered(now)
            return
        drawn.sent("publisher", "follower", text)
        verdicts = {follower.update(number) for number in range(after + 1, feed.number + 1)}
        drawn.note("follower", f"{', '.join(sorted(verdicts))}: at {follower.applied}")
        drawn.sent("follower", "publisher", f"applied {follower.applied}")
        feed.answered(follower.applied, now)

    def compare(differing: list[int]) -> None:
        follower.begin()
        drawn.sent("follower", "publisher", "checksums?")
        feed.follow(feed.number)
        drawn.sent("publisher", "follower", f"data checksums as of update {feed.number}")
        follower.compare(feed.number, differing)
        state()
        while follower.part is not None:
            drawn.sent("follower", "publisher", f"part {follower.part}?")
            drawn.sent("publisher", "follower", f"the contents of snapshot part {follower.part}")
            follower.loaded()
            state()

    state()
    compare([3])
    feed.number = 9
    push(0.0)
    feed.number = 10
    push(1.0, lost=True)
    feed.number = 12
    drawn.sent("publisher", "follower", "update 12, out of order")
    drawn.note("follower", f"{follower.update(12)}: at {follower.applied}")
    push(2.0)
    drawn.sent("publisher", "follower", f"heartbeat: update {feed.number}, with a different checksum")
    if follower.seen(feed.number, False, 3.0):
        compare([5])
    return drawn


def fair() -> Sequence:
    """Example: a fair queue with one flooding and one quiet client. Only the flooder's items are rejected."""
    drawn = Sequence("flood", "rare", "queue", "worker")
    queue: FairQueue[str] = FairQueue({"flood": (1, 3), "rare": (1, 3)})

    def offer(name: str, item: str) -> None:
        accepted = queue.offer(name, item)
        drawn.sent(name, "queue", f"{item}")
        if not accepted:
            drawn.sent("queue", name, f"rejected: {queue.cost(name)} of 3 queue slots in use")

    def serve(count: int) -> None:
        for item in queue.take(count):
            drawn.sent("queue", "worker", item)

    for number in range(1, 5):
        offer("flood", f"flood {number}")
    offer("rare", "rare 1")
    serve(2)
    offer("flood", "flood 5")
    offer("rare", "rare 2")
    serve(2)
    return drawn


def pool() -> Sequence:
    """Example: a worker that hangs with two requests. The partly answered one fails; the other is retried."""
    drawn = Sequence("gateway", "left", "right")
    pooled: pools.Pool[str, str] = pools.Pool(probe_after_s=0.25, lost_after_s=0.75)

    def apply_effects(effects: list[pools.Effect[str, str]]) -> None:
        for effect in effects:
            match effect:
                case pools.Send(request, worker):
                    drawn.sent("gateway", worker, request)
                case pools.Probe(worker):
                    drawn.lost("gateway", worker, "are you there?")
                case pools.Fail(request, reason):
                    drawn.note("gateway", f"{request} fails: {reason}")

    now = 0.0
    for worker in ("left", "right"):
        apply_effects(pooled.add(worker, 2, now))
    for request in ("A", "B", "C", "D", "E"):
        apply_effects(pooled.submit(request, 10, now))
    drawn.note("gateway", f"{pooled.waiting} request is queued: all workers are full")
    for request in ("A", "B"):
        worker = pooled.worker_of(request) or ""
        drawn.sent(worker, "gateway", f"start of the response to request {request}")
        pooled.began(request)
    drawn.note("left", "hangs, while right continues")
    drawn.sent("right", "gateway", "end of the response to request B")
    apply_effects(pooled.ended("B", now))
    while pooled.state("left") != pools.LOST:
        now = pooled.wake_at() or now
        pooled.heard("right", now)
        apply_effects(pooled.tick(now))
    drawn.note("gateway", f"{now:g} s: left is {pooled.state('left')}")
    drawn.sent("right", "gateway", "complete response to request D")
    apply_effects(pooled.ended("D", now))
    return drawn


def rendezvous() -> Sequence:
    """Example: a key that is stored on two servers chosen by hashing, and is found after the first fails."""
    drawn = Sequence("client", "red", "green", "blue")
    groups = Rendezvous({"red": 1, "green": 1, "blue": 1})
    owners = groups.owners(b"/index.html", 2)
    drawn.note("client", f"/index.html is assigned to servers {' and '.join(owners)}")
    for owner in owners:
        drawn.sent("client", owner, "store /index.html")
    groups.remove(owners[0])
    drawn.note(owners[0], "is gone")
    heir = groups.owner(b"/index.html")
    drawn.note("client", f"the key's primary server is now {heir}, which already has a copy")
    drawn.sent("client", heir, "read /index.html")
    drawn.sent(heir, "client", "/index.html")
    return drawn


class _Group:
    """A lock coordinator, two lock clients and their shared resource. Draws each message in a diagram."""

    def __init__(self) -> None:
        self.drawn = Sequence("first", "second", "coordinator", "resource")
        self.resource = Resource()
        self.fences: dict[str, int] = {}
        self._names = {1: "first", 2: "second", 9: "coordinator"}
        self._machines: dict[str, Machine] = {
            "first": Member(1, coordinator=9, incarnation=0, retry_s=1),
            "second": Member(2, coordinator=9, incarnation=0, retry_s=1),
            "coordinator": Coordinator(9, epoch=0, lease_s=4, margin_s=1, held_max_s=20, now=0.0),
        }

    def member(self, name: str) -> Member:
        machine = self._machines[name]
        assert isinstance(machine, Member)
        return machine

    def apply_effects(self, who: str, effects: list[Effect], now: float) -> None:
        for effect in effects:
            match effect:
                case Send(to, message):
                    target, kind = self._names[to], _MUTEX_KINDS[message.kind]
                    fence = f", fencing token {message.fence}" if kind != "REQUEST" else ""
                    self.drawn.sent(who, target, f"{kind} {message.number}{fence}")
                    self.apply_effects(target, self._machines[target].receive(message, now), now)
                case Granted(fence, until):
                    self.fences[who] = fence
                    self.drawn.note(who, f"{now:g} s: {self.member(who).state} until {until:g} s")
                case Lost(_, reason):
                    self.drawn.note(who, f"{now:g} s: lost, {reason}")

    def poll(self, who: str, now: float) -> None:
        self.apply_effects(who, self._machines[who].poll(now), now)

    def use(self, who: str, now: float) -> None:
        fence = self.fences[who]
        self.drawn.sent(who, "resource", f"access with fencing token {fence}")
        if not self.resource.use(fence):
            self.drawn.sent("resource", who, f"rejected: fencing token is older than {self.resource.highest}")
            self.apply_effects(who, self.member(who).refused(self.resource.highest, now), now)


def mutex() -> Sequence:
    """Example: a lock holder that pauses until its lease expires, so that its fencing token is rejected."""
    group = _Group()
    group.apply_effects("first", group.member("first").request(0.0), 0.0)
    group.use("first", 0.0)
    group.apply_effects("second", group.member("second").request(0.5), 0.5)
    group.drawn.note("first", "the lock holder is paused and does not renew its lease")
    group.poll("coordinator", 5.0)
    group.use("second", 5.0)
    group.drawn.note("first", "the paused process resumes and assumes that it still holds the lock")
    group.use("first", 6.0)
    group.apply_effects("first", group.member("first").release(6.0), 6.0)
    group.apply_effects("second", group.member("second").release(6.5), 6.5)
    return group.drawn


STORIES: Final[dict[str, Callable[[], Sequence]]] = {
    story.__name__: story
    for story in (request_reply, heartbeat, jobs, transfer, snapshot, fair, pool, rendezvous, mutex)
}
