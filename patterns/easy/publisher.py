"""Reliable publish/subscribe: numbered updates, and each topic's latest value for late subscribers.

    with Publisher("tcp://*:5557", "prices.sqlite") as publisher:
        publisher.publish("gold", 2641.5)

    with Subscriber("tcp://prices:5557", "seen") as subscriber:       # any number
        for update in subscriber:
            print(update.topic, update.value)

Guarantees
  - A subscriber first gets the latest value of each topic, and then every update, in order.
  - Alternatively, it can start with `snapshot`, a consistent view of all topics at one moment.
  - A subscriber with a position file gets every update since the first, and the file records its progress.
  - A paused, disconnected or slow subscriber catches up. So does a killed one, if it has a position file.
  - If the publisher has a file, `publish` returns when the update is on disk. All subscribers then get the
    update, even if the publisher crashes and restarts.
A subscriber that is more than `history_max_bytes` behind gets the latest values instead of every update. This
also applies to a new position file, which starts at the first update. A killed subscriber may see its last
update twice, because an update counts as processed only when the next one is requested.

Built on `patterns/easy/history.py` and `patterns/snapshot.py`.
"""

import asyncio
import os
import queue
import secrets
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Self

import zmq

from patterns import snapshot
from patterns.easy.arguments import at_least, seconds, to_bind, to_connect
from patterns.easy.history import DIGEST_BYTES, PARTS, Digests, History, Update
from patterns.easy.keys import Key, keys_of
from patterns.easy.kinds import Kind
from patterns.easy.links import Links, Promise, bound
from patterns.easy.loops import AsyncioLoop, Loop, ThreadLoop
from patterns.easy.values import Value, pack, unpack
from patterns.errors import RemoteError
from patterns.zeromq.forks import ReconnectsAfterFork
from patterns.zeromq.portable import wait_steps
from patterns.zeromq.service import Service as Router

if TYPE_CHECKING:
    from patterns.easy.journal import UpdatesFile

FEED_BYTES: Final = 8
_NUMBER: Final = struct.Struct(">Q")
_PART: Final = struct.Struct(">B")

#: Request types: the first byte of a request.
_NEXT: Final = b"n"
"""A subscriber's request for the updates after the last one it received. Payload: the publisher's random id
and that update's number. The reply waits for updates. If it is empty, the subscriber must resynchronize."""
_COMPARE: Final = b"c"
"""A subscriber's request to start resynchronizing. Reply: the publisher's random id, its latest update
number, and a digest of each hash partition of the topics, so that only differing partitions need reloading.
"""
_LOAD: Final = b"l"
"""A subscriber's request for the latest values in one hash partition of the topics. Payload: u8 partition,
last topic received. Reply: a "last batch" flag, and the values of the next topics in sort order."""

#: The size limit of one reply. A single larger update is still sent whole.
_BATCH_BYTES: Final = 1 << 20
#: How many unread replies a subscriber buffers.
_BATCHES: Final = 2
_DEFERRED_MAX: Final = 1 << 20

#: A subscriber's progress: the feed id (a random id of the publisher's update log) and an update number.
Position = tuple[bytes, int]


class Publishing:
    """The I/O layer of a publisher: its socket, and the optional SQLite file that persists its updates."""

    _KIND = Kind.PUBLISHER

    def __init__(
        self,
        endpoint: str,
        path: "str | Path | None",
        history_max_bytes: int,
        initial: Mapping[str, object] | None = None,
    ) -> None:
        self.endpoint = endpoint
        self._path = path
        self._initial = {
            topic: frame_of(topic, value) for topic, value in (initial or {}).items() if value is not None
        }
        self._history = History(history_max_bytes)
        self._feed = secrets.token_bytes(FEED_BYTES)
        self._file: UpdatesFile | None = None
        self.router: Router
        # Subscribers that are up to date: the token of each one's deferred reply, and its last update number.
        self._waiting: dict[bytes, tuple[int, int]] = {}
        self._published: list[tuple[Promise | None, int]] = []

    def open(self, loop: Loop) -> None:
        self.router = bound(loop, self.endpoint, self._on_request, _DEFERRED_MAX, self._KIND)
        self.endpoint = self.router.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        if self._path is not None:
            from patterns.easy.journal import UpdatesFile  # only processes with a journal load SQLite

            self._file = UpdatesFile(self._path)
            self._feed = self._file.feed
            self._history.restore(self._file.topics(), self._file.updates())
        if not self._history.number:
            for topic, frame in self._initial.items():
                self.publish(topic, frame, is_end=False)
            self._commit()

    def publish(self, topic: str, frame: bytes, is_end: bool, promise: Promise | None = None) -> None:
        self._history.publish(topic, frame, is_end=is_end)
        number = self._history.number
        if self._file is not None:
            self._file.add(number, topic, frame, self._history.first, is_end=is_end)
        self._published.append((promise, number))

    def tick(self, now: float) -> None:
        if not self._published:
            return
        self._commit()
        published, self._published = self._published, []
        for promise, number in published:
            if promise is not None and not promise.done():
                promise.set_result(number)
        waiting, self._waiting = self._waiting, {}
        for peer, (token, number) in waiting.items():
            self._send_updates(peer, token, number)

    def wake_at(self) -> float | None:
        return None

    def end(self) -> None:
        for promise, _ in self._published:
            if promise is not None and not promise.done():
                promise.set_exception(ConnectionError("the publisher was closed"))
        if self._file is not None:
            self._file.close()

    def _on_request(self, peer: bytes, frame: bytes, body: memoryview, _data: object) -> None:
        # Commit first, so that no subscriber sees an update that a crash could lose.
        self._commit()
        kind, rest = bytes(body[:1]), body[1:]
        if kind == _NEXT:
            (number,) = _NUMBER.unpack_from(rest, FEED_BYTES)
            if bytes(rest[:FEED_BYTES]) != self._feed:
                self.router.reply(peer, frame, b"")
                return
            try:
                self._send_updates(peer, self.router.replier.defer(peer, frame), number)
            except RemoteError:
                self.router.reply(peer, frame, b"")
        elif kind == _COMPARE:
            digests = b"".join(self._history.digests.parts)
            self.router.reply(peer, frame, self._feed + _NUMBER.pack(self._history.number) + digests)
        else:
            (part,) = _PART.unpack_from(rest)
            frames, are_all = self._history.page(part, str(rest[_PART.size :], "utf-8"), _BATCH_BYTES)
            self.router.reply(peer, frame, bytes([are_all]) + b"".join(frames))

    def _send_updates(self, peer: bytes, token: int, number: int) -> None:
        """Send a subscriber the updates after update `number`, or defer the reply until there are some."""
        frames = self._history.since(number, _BATCH_BYTES)
        if frames == []:
            self._waiting[peer] = token, number
        else:
            self.router.send(*self.router.replier.resolve(token, b"".join(frames or ())))

    def _commit(self) -> None:
        if self._file is not None:
            self._file.commit()


class Publisher:
    """Publishes updates at `endpoint`. With port `*`, it binds a free port and sets `endpoint` accordingly.

    Args:
        path: An optional SQLite file that persists the updates across restarts.
        initial: Topics and values to publish before serving subscribers, unless the file has updates.
        history_max_bytes: The size of the update log from which subscribers catch up.
    """

    def __init__(
        self,
        endpoint: str,
        path: "str | Path | None" = None,
        *,
        initial: Mapping[str, object] | None = None,
        history_max_bytes: int = 64 << 20,
        key: Key = None,
    ) -> None:
        at_least("history_max_bytes", history_max_bytes, 1)
        self._work = Publishing(to_bind(endpoint), path, history_max_bytes, initial)
        self._loop = ThreadLoop(self._work, "Publisher", keys=keys_of(key))
        self.endpoint = self._work.endpoint

    def publish(self, topic: str, value: object) -> int:
        """Publish bytes or a JSON value, and return the update's number. None deletes the topic."""
        frame = frame_of(topic, value)
        published: Future[int] = Future()
        self._loop.do(lambda: self._work.publish(topic, frame, value is None, published))
        return published.result()

    def close(self) -> None:
        """Stop publishing. Subscribers wait until a publisher is available again."""
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class AsyncPublisher:
    """The asyncio variant of Publisher. Use it with `async with`."""

    def __init__(
        self,
        endpoint: str,
        path: "str | Path | None" = None,
        *,
        initial: Mapping[str, object] | None = None,
        history_max_bytes: int = 64 << 20,
        key: Key = None,
    ) -> None:
        at_least("history_max_bytes", history_max_bytes, 1)
        self._work = Publishing(to_bind(endpoint), path, history_max_bytes, initial)
        self._keys = keys_of(key)
        self._loop: AsyncioLoop | None = None
        self.endpoint = endpoint

    async def publish(self, topic: str, value: object) -> int:
        """Publish bytes or a JSON value, and return the update's number. None deletes the topic."""
        if self._loop is None:
            raise RuntimeError("AsyncPublisher must be used inside `async with`")
        frame = frame_of(topic, value)
        published: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._loop.do(lambda: self._work.publish(topic, frame, value is None, published))
        return await published

    async def close(self) -> None:
        """Stop publishing. Subscribers wait until a publisher is available again."""
        if self._loop is not None:
            self._loop.close()

    async def __aenter__(self) -> Self:
        self._loop = AsyncioLoop(self._work, keys=self._keys)
        self.endpoint = self._work.endpoint
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


def frame_of(topic: object, value: object) -> bytes:
    if not isinstance(topic, str) or not topic:
        raise ValueError(f"the topic must be a non-empty string, got {topic!r}")
    topic.encode()
    return pack([topic, value])


class Step(NamedTuple):
    """An update that a subscriber received, and the log position from which to resume once it is processed.
    """

    update: Update | None
    position: Position | None


class Whole(NamedTuple):
    """A notice that a subscriber now has a consistent snapshot. `topics` names all topics in the snapshot."""

    topics: list[str]


class Subscribing:
    """The socket code of a subscriber: fetches updates from the publisher and passes batches to `deliver`.

    If `wants_all` is True, it starts at the publisher's first update instead of the latest values. Topics are
    loaded at different times, so their values may be inconsistent at first. The callback `whole` runs once,
    when the values delivered so far equal the publisher's state at a single moment.
    """

    _WANTED = Kind.PUBLISHER

    def __init__(
        self,
        endpoint: str,
        position: Position | None,
        deliver: Callable[[list[Step]], object],
        *,
        wants_all: bool = False,
        whole: Callable[[Whole], object] | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._deliver = deliver
        self._wants_all = wants_all
        self._whole = whole
        # Partitions are loaded at different times. They are consistent from this update number on, which is
        # the publisher's latest after the last partition was loaded.
        self._consistent_at: int | None = None
        self._follower = snapshot.Follower(inf)
        self._feed = b""
        if position is not None:
            self._feed, number = position
            self._follower.begin()
            self._follower.compare(number, ())
        self._known = Digests()
        # The last topic received of the partition that is being loaded.
        self._after = ""
        # The last loaded step is held back, so that it can carry the position when loading is complete.
        self._held: list[Step] = []
        self._is_pending = False
        # How many more batches may be delivered. The snapshot marker counts as one.
        self._credit = _BATCHES
        self._links: Links

    def open(self, loop: Loop) -> None:
        self._links = Links(loop, self._on_link, self._WANTED)
        self._links.connect(self._endpoint)

    def taken(self) -> None:
        """Record that the application consumed a batch of updates, and request more from the publisher."""
        self._credit += 1
        self._request_more()

    def tick(self, now: float) -> None:
        self._links.tick(now)

    def wake_at(self) -> float | None:
        return self._links.wake_at()

    def end(self) -> None:
        """Do nothing at shutdown: a separate callback (`on_end`) wakes any caller waiting for an update."""

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        self._is_pending = False
        if stands:
            if self._follower.state != snapshot.LIVE:
                # Restart the load, because this may be a different publisher.
                self._follower.begin()
            self._request_more()

    def _request_more(self) -> None:
        if self._is_pending or self._credit <= 0 or not self._links.stands(self._endpoint):
            return
        self._is_pending = True
        part = self._follower.part
        is_live = self._follower.state == snapshot.LIVE
        if is_live and self._whole is not None and self._consistent_at is None:
            self._ask(_COMPARE, self._compared_after_load)
        elif is_live:
            self._ask(_NEXT + self._feed + _NUMBER.pack(self._follower.applied), self._updated)
        elif part is not None:
            self._ask(_LOAD + bytes([part]) + self._after.encode(), partial(self._loaded, part))
        else:
            self._follower.begin()
            self._consistent_at = None
            self._ask(_COMPARE, self._compared)

    def _ask(self, body: bytes, take: Callable[[memoryview], list[Step]]) -> None:
        def reply(answer: memoryview | None) -> None:
            if answer is None:
                return  # the connection broke
            self._is_pending = False
            steps = take(answer)
            if steps:
                self._credit -= 1
                self._deliver(steps)
            self._signal_snapshot()
            self._request_more()

        self._links.ask(self._endpoint, body, reply, inf)

    def _compared_after_load(self, answer: memoryview) -> list[Step]:
        if bytes(answer[:FEED_BYTES]) == self._feed:
            (self._consistent_at,) = _NUMBER.unpack_from(answer, FEED_BYTES)
        else:
            self._follower.begin()
        return []

    def _signal_snapshot(self) -> None:
        if (
            self._whole is not None
            and self._consistent_at is not None
            and self._follower.applied >= self._consistent_at
        ):
            self._credit -= 1
            self._whole(Whole(sorted(topic for part in range(PARTS) for topic in self._known.topics(part))))
            self._whole = None

    def _compared(self, answer: memoryview) -> list[Step]:
        feed = bytes(answer[:FEED_BYTES])
        (number,) = _NUMBER.unpack_from(answer, FEED_BYTES)
        digests = bytes(answer[FEED_BYTES + _NUMBER.size :])
        if feed != self._feed:
            # This is a new feed. Start over, and do not report topics that it lacks as deleted.
            self._feed, self._known = feed, Digests()
            if self._wants_all:
                # If the log no longer starts at the first update, the publisher demands a comparison.
                self._follower.compare(0, ())
                return self._deliverable([])
        theirs = [digests[at * DIGEST_BYTES :][:DIGEST_BYTES] for at in range(PARTS)]
        self._follower.compare(number, self._known.differing(theirs))
        self._after = ""
        return self._deliverable([])

    def _loaded(self, part: int, answer: memoryview) -> list[Step]:
        number = self._follower.applied
        newest = _read(answer[1:])
        are_all = bool(answer[0])
        last = None if are_all else newest[-1][0]
        there = {topic for topic, _, _ in newest}
        steps = []
        for topic in self._known.topics(part):
            if topic > self._after and (last is None or topic <= last) and topic not in there:
                self._known.put(topic, None)
                steps.append(Step(Update(topic, None, number), None))
        for topic, value, frame in newest:
            if self._known.put(topic, frame):
                steps.append(Step(Update(topic, value, number), None))
        if last is not None:
            self._after = last
        else:
            self._after = ""
            self._follower.loaded()
        return self._deliverable(steps)

    def _deliverable(self, steps: list[Step]) -> list[Step]:
        """Return the updates to pass to the application. While topics are being reloaded, hold back the last
        one, so that it can carry the position to resume from once the reload is complete."""
        steps = self._held + steps
        if self._follower.state != snapshot.LIVE:
            # Hold back the last update, so that it can carry the position once the load is complete.
            self._held = steps[-1:]
            return steps[:-1]
        self._held = []
        last = steps[-1].update if steps else None
        return [*steps[:-1], Step(last, (self._feed, self._follower.applied))]

    def _updated(self, answer: memoryview) -> list[Step]:
        if not answer:
            self._follower.begin()
            return []
        steps = []
        for number, (topic, value, frame) in enumerate(_read(answer), self._follower.applied + 1):
            if self._follower.update(number) == snapshot.APPLY:
                self._known.put(topic, None if value is None else frame)
                steps.append(Step(Update(topic, value, number), (self._feed, number)))
        return steps


def _read(frames: memoryview) -> list[tuple[str, object, bytes]]:
    values = unpack(frames)
    return [
        (topic, value, pack([topic, value])) for topic, value in zip(values[::2], values[1::2], strict=True)
    ]


class _Inbox:
    """A subscriber's unread updates, and the optional file that records the last one it has processed."""

    def __init__(self, path: "str | Path | None") -> None:
        self._path = None if path is None else Path(path)
        self._steps: deque[Step] = deque()
        self._position: Position | None = None
        self._whole: Whole | None = None
        self._has_begun = False

    def load(self) -> Position | None:
        if self._path is None or not self._path.exists():
            return None
        content = self._path.read_bytes()
        if len(content) != FEED_BYTES + _NUMBER.size:
            raise ValueError(f"{self._path} exists but is not a subscriber's position file")
        return content[:FEED_BYTES], _NUMBER.unpack_from(content, FEED_BYTES)[0]

    def add(self, delivery: list[Step] | Whole) -> None:
        if isinstance(delivery, Whole):
            self._whole = delivery
        else:
            self._steps.extend(delivery)

    def snapshot(self) -> dict[str, Any] | None:
        """Consume the unread updates and return each topic's value, or None until all topics are loaded."""
        if self._path is not None:
            raise RuntimeError("snapshot() is not available for a subscriber with a position file")
        if self._has_begun:
            raise RuntimeError("snapshot() may be called only once, before the first update is read")
        if self._whole is None:
            return None
        self._has_begun = True
        values = {update.topic: update.value for update in iter(self.next, None)}
        return {topic: values[topic] for topic in self._whole.topics}

    def next(self) -> Update | None:
        """Mark the previous update as processed, and return the next one, or None if there is none yet."""
        self.save()
        while self._steps:
            update, self._position = self._steps.popleft()
            if update is not None:
                self._has_begun = True
                return update
            self.save()
        return None

    def save(self) -> None:
        """Mark the last returned update as processed, and save that progress in the subscriber's file."""
        if self._path is not None and self._position is not None:
            feed, number = self._position
            beside = self._path.with_name(f"{self._path.name}.new")
            beside.write_bytes(feed + _NUMBER.pack(number))
            os.replace(beside, self._path)
        self._position = None


class Subscriber(ReconnectsAfterFork, Generic[Value]):
    """An endless iterator over the updates of the publisher at `endpoint`. Not thread-safe.

    `path` is an optional file that records the subscriber's position, so that it resumes after a restart.
    With a new file, it starts at the first update if the publisher still has it, else at the latest values.

    For type checkers, write `Subscriber[float](…)`, or `float | None` if topics can be deleted.
    """

    def __init__(self, endpoint: str, path: "str | Path | None" = None, *, key: Key = None) -> None:
        self._endpoint = to_connect(endpoint)
        self._path = path
        self._keys = keys_of(key)
        super().__init__()

    def _connect(self) -> None:
        self._inbox = _Inbox(self._path)
        self._deliveries: queue.SimpleQueue[list[Step] | Whole | None] = queue.SimpleQueue()
        self._work = Subscribing(
            self._endpoint,
            self._inbox.load(),
            self._deliveries.put,
            wants_all=self._path is not None,
            whole=self._deliveries.put,
        )
        on_end = partial(self._deliveries.put, None)
        self._loop = ThreadLoop(self._work, "Subscriber", on_end, keys=self._keys)

    def get(self, timeout_s: float | None = None) -> Update[Value]:
        """Return the next update. Raises TimeoutError, or EOFError after `close`."""
        deadline = inf if timeout_s is None else time.monotonic() + seconds("timeout_s", timeout_s)
        self._reconnect_if_forked()
        while (update := self._inbox.next()) is None:
            if not self._receive(deadline):
                raise TimeoutError(f"no update within {timeout_s:g} s")
        return update

    def snapshot(self, timeout_s: float = 30.0) -> dict[str, Value]:
        """Return a consistent snapshot of all topics, from which updates continue. Raises TimeoutError, or
        RuntimeError if the subscriber has a position file or has already returned data."""
        deadline = time.monotonic() + seconds("timeout_s", timeout_s)
        self._reconnect_if_forked()
        while (values := self._inbox.snapshot()) is None:
            if not self._receive(deadline):
                raise TimeoutError(f"no snapshot within {timeout_s:g} s")
        return values

    def _receive(self, deadline: float) -> bool:
        """Wait for the next batch of updates. Return False if none arrives before the deadline."""
        for step_s in wait_steps(None if deadline == inf else max(0.0, deadline - time.monotonic())):
            try:
                delivery = self._deliveries.get(timeout=step_s)
                break
            except queue.Empty:
                continue
        else:
            return False
        if delivery is None:
            self._deliveries.put(None)
            self._loop.wait()
            raise EOFError("the subscriber is closed")
        self._inbox.add(delivery)
        with suppress(RuntimeError):  # already closed, which the next delivery reports
            self._loop.do(self._work.taken)
        return True

    def close(self) -> None:
        """Disconnect from the publisher. The last returned update is not marked as processed, so the next
        subscriber with this position file gets it again. Leaving a `with` block without error does mark it.
        """
        self._stop_reconnecting()
        self._loop.close()

    def __iter__(self) -> Iterator[Update[Value]]:
        return self

    def __next__(self) -> Update[Value]:
        try:
            return self.get()
        except EOFError:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None:
            self._inbox.save()
        self.close()


class AsyncSubscriber(Generic[Value]):
    """The asyncio variant of Subscriber, for `async for`. It belongs to the first loop that reads from it."""

    def __init__(self, endpoint: str, path: "str | Path | None" = None, *, key: Key = None) -> None:
        self._inbox = _Inbox(path)
        self._deliveries: asyncio.Queue[list[Step] | Whole | None] = asyncio.Queue()
        self._work = Subscribing(
            to_connect(endpoint),
            self._inbox.load(),
            self._deliveries.put_nowait,
            wants_all=path is not None,
            whole=self._deliveries.put_nowait,
        )
        self._keys = keys_of(key)
        self._loop: AsyncioLoop | None = None

    async def get(self) -> Update[Value]:
        """Return the next update. Raises EOFError after `close`. Use `asyncio.timeout` to limit the wait."""
        while (update := self._inbox.next()) is None:
            await self._receive()
        return update

    async def snapshot(self, timeout_s: float = 30.0) -> dict[str, Value]:
        """Return a consistent snapshot of all topics. See `Subscriber.snapshot`."""
        try:
            async with asyncio.timeout(seconds("timeout_s", timeout_s)):
                while (values := self._inbox.snapshot()) is None:
                    await self._receive()
        except TimeoutError:
            raise TimeoutError(f"no snapshot within {timeout_s:g} s") from None
        return values

    async def _receive(self) -> None:
        if self._loop is None:
            self._loop = AsyncioLoop(self._work, lambda: self._deliveries.put_nowait(None), keys=self._keys)
        delivery = await self._deliveries.get()
        if delivery is None:
            self._deliveries.put_nowait(None)
            await self._loop.ended
            raise EOFError("the subscriber is closed")
        self._inbox.add(delivery)
        with suppress(RuntimeError):  # already closed, which the next delivery reports
            self._loop.do(self._work.taken)

    async def close(self) -> None:
        """Disconnect from the publisher. The last returned update is not marked as processed, so the next
        subscriber with this position file gets it again. Leaving an `async with` block without an exception
        does mark it."""
        if self._loop is not None:
            self._loop.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Update[Value]:
        try:
            return await self.get()
        except EOFError:
            raise StopAsyncIteration from None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None:
            self._inbox.save()
        await self.close()
