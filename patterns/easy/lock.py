"""A distributed lock: named, lease-based mutual exclusion for processes on any number of hosts.

    LockServer("tcp://127.0.0.1:5558").run()

    lock = Lock("tcp://127.0.0.1:5558", "the printer")     # in each process that shares it
    with lock as number:
        print_page(number)

Guarantees
  - The server grants a lock to one holder at a time, in request order. The lease is renewed automatically. A
    holder loses the lock `lease_s` after it dies, or after holding it for `held_max_s`.
  - Each acquisition returns a fencing token that is higher than all earlier ones for any lock, even after a
    server crash. It fits in a signed 64-bit integer.
  - If the lock was lost, `check` and the end of the `with` block raise LockLost.
A paused or partitioned holder may keep running after the lock has passed to the next. To be safe, the
protected resource must remember the highest token it has seen and reject lower ones. No lock is granted while
the server is down, or for `lease_s` after it starts, because an earlier holder may still exist.

Built on `patterns/mutex/coordinator.py`, with one coordinator for each lock in use.
"""

import asyncio
import hashlib
import secrets
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

import zmq

from patterns.easy.arguments import seconds, to_connect
from patterns.easy.drain import GRACE_S
from patterns.easy.keys import Key, keys_of
from patterns.easy.kinds import Kind, WrongServer
from patterns.easy.links import Links, Promise, Reply
from patterns.easy.listener import Listener
from patterns.easy.loops import AsyncioLoop, Loop, ThreadLoop, earliest
from patterns.easy.servers import Server
from patterns.errors import RemoteError
from patterns.mutex.coordinator import RELEASE, REQUEST, Coordinator, Member
from patterns.mutex.interface import HELD, IDLE, MEMBER_MAX, Effect, Granted, Message, Send, pack, parse
from patterns.zeromq.forks import ReconnectsAfterFork
from patterns.zeromq.portable import result_of

#: A request is a client id, which survives reconnects, and a message whose realm identifies the lock. The
#: reply is the coordinator's message once there is one, or is empty.
_CLIENT_BYTES: Final = 8
_REALM: Final = slice(4, 20)
_COORDINATOR: Final = 0
_MEMBER: Final = 1
_DEFERRED_MAX: Final = 1 << 20

_LEASE_MIN_S: Final = 1.0
#: The server considers a lease valid for this much longer than its holder does.
_MARGIN_S: Final = 1.0
#: The delay before a request without a reply is resent.
_RETRY_S: Final = 0.5
#: How long a release waits for the server's acknowledgement.
_RELEASE_S: Final = 2.0

#: The fencing token that users see combines the server's start time in seconds with a counter.
_COUNT_BITS: Final = 29
_FENCE_COUNT_BITS: Final = 64


class LockLost(Exception):
    """Raised when a distributed lock's lease has expired while the caller believed that it held the lock."""


def _number(fence: int) -> int:
    return (fence >> _FENCE_COUNT_BITS) << _COUNT_BITS | fence & ((1 << _COUNT_BITS) - 1)


class _LockServerIO:
    """The socket code of the lock server, with one state machine for each lock that is held or requested."""

    def __init__(self, endpoint: str, lease_s: float, held_max_s: float) -> None:
        self.endpoint = endpoint
        self._router: Listener
        self._started = time.monotonic()
        # The start time is a unique epoch: two runs that granted locks started at least a lease apart.
        self._make = partial(
            Coordinator, _COORDINATOR, int(time.time()), lease_s, _MARGIN_S, held_max_s, self._started
        )
        self._locks: dict[bytes, Coordinator] = {}
        # The highest fencing token issued for any lock.
        self._highest = 0
        # Client id → member number, with the most recently active client last.
        self._members: dict[bytes, int] = {}
        self._next_member = _MEMBER
        # The deferred reply for each member that is waiting for a lock.
        self._tokens: dict[tuple[bytes, int], int] = {}

    def open(self, loop: Loop) -> None:
        self._router = Listener(loop, self.endpoint, self._on_request, _DEFERRED_MAX, Kind.LOCKS)
        self.endpoint = self._router.socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def tick(self, now: float) -> None:
        for realm in [realm for realm, lock in self._locks.items() if (lock.wake_at() or now) <= now]:
            self._apply(realm, self._locks[realm].poll(now))
            self._drop_if_free(realm)

    def wake_at(self) -> float | None:
        return earliest(*(lock.wake_at() for lock in self._locks.values()))

    def end(self) -> None:
        """Do nothing at server shutdown: clients keep their locks until their leases expire."""

    def _on_request(self, peer: bytes, frame: bytes, body: memoryview, _data: object) -> None:
        now = time.monotonic()
        client, encoded = bytes(body[:_CLIENT_BYTES]), bytes(body[_CLIENT_BYTES:])
        realm = encoded[_REALM]
        try:
            message = parse(realm, encoded)._replace(sender=self._member(client))
            lock = self._locks.get(realm)
            if lock is None:
                if message.kind != REQUEST:
                    self._router.reply(peer, frame, b"")
                    return
                lock = self._locks[realm] = self._make()
                lock.poll(now)
                # A new coordinator continues from the highest token of all locks.
                message = message._replace(fence=max(message.fence, self._highest))
            # Cancel the client's previous request: the client is either retrying or no longer waiting.
            self._cancel(realm, message.sender)
            if message.kind == REQUEST:
                self._tokens[realm, message.sender] = self._router.replier.defer(peer, frame)
            else:
                self._router.reply(peer, frame, b"")
            self._apply(realm, lock.receive(message, now))
        except RemoteError:
            self._router.reply(peer, frame, b"")
        self._drop_if_free(realm)

    def _member(self, client: bytes) -> int:
        number = self._members.pop(client, None)
        if number is None:
            if len(self._members) >= MEMBER_MAX:
                del self._members[next(iter(self._members))]
            number = self._next_member
            self._next_member = number % MEMBER_MAX + 1
        self._members[client] = number
        return number

    def _cancel(self, realm: bytes, member: int) -> None:
        token = self._tokens.pop((realm, member), None)
        if token is not None:
            self._router.send(*self._router.replier.resolve(token, b""))

    def _apply(self, realm: bytes, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._highest = max(self._highest, effect.message.fence)
                token = self._tokens.pop((realm, effect.to), None)
                if token is not None:
                    self._grant(realm, effect.to, effect.message, token)

    def _grant(self, realm: bytes, member: int, message: Message, token: int) -> None:
        gone = self._router.counters["reply-dropped-gone"]
        self._router.send(*self._router.replier.resolve(token, pack(realm, message)))
        if self._router.counters["reply-dropped-gone"] > gone:
            # The grant was not delivered, so release it now instead of waiting for the lease to expire.
            back = Message(RELEASE, member, message.number, message.fence)
            self._apply(realm, self._locks[realm].receive(back, time.monotonic()))

    def _drop_if_free(self, realm: bytes) -> None:
        lock = self._locks.get(realm)
        if lock is not None and lock.wake_at() is None:
            del self._locks[realm]


class LockServer(Server):
    """A server for any number of named locks, which are created on first use.

    A dead holder loses its lock after `lease_s`, and no lock is granted for `lease_s` after a start. Choose
    it longer than any pause that a holder should survive. `held_max_s` limits how long a lock can be held.
    """

    def __init__(
        self, endpoint: str, *, lease_s: float = 5.0, held_max_s: float = 3600.0, grace_s: float = GRACE_S,
        key: Key = None, accept_strangers: bool = False,
    ) -> None:  # fmt: skip
        if seconds("lease_s", lease_s) < _LEASE_MIN_S or seconds("held_max_s", held_max_s) < lease_s:
            raise ValueError(
                f"expected {_LEASE_MIN_S:g} <= lease_s <= held_max_s, got {lease_s} and {held_max_s}"
            )
        work = partial(_LockServerIO, lease_s=lease_s, held_max_s=held_max_s)
        super().__init__(endpoint, work, key, grace_s, accept_strangers)


class _LockIO:
    def __init__(self, endpoint: str, name: str) -> None:
        self._endpoint = endpoint
        self._client = secrets.token_bytes(_CLIENT_BYTES)
        self._realm = hashlib.sha256(name.encode()).digest()[: _REALM.stop - _REALM.start]
        self._member = Member(_MEMBER, _COORDINATOR, 0, _RETRY_S)
        self._links: Links
        self._entered: Promise | None = None
        # This reference keeps a held lock from being collected, which would let in a second holder.
        self._holder: object = None
        # The last message that could not be sent. Earlier ones are obsolete.
        self._unsent: Message | None = None

    def open(self, loop: Loop) -> None:
        self._links = Links(loop, self._on_link, Kind.LOCKS)
        self._links.connect(self._endpoint)

    def request(self, entered: Promise, holder: object) -> None:
        """Request the lock. The future `entered` resolves to the fencing token once it is granted."""
        self._entered, self._holder = entered, holder
        self._apply(self._member.request(time.monotonic()))

    def release(self, released: Promise) -> None:
        """Release the lock. The future `released` resolves to False if the lock had already been lost."""
        is_held = self.is_held()
        self._entered = self._unsent = None
        effects = self._member.release(time.monotonic()) if self._member.state != IDLE else []

        def settle(_body: object = None) -> None:
            if not released.done():
                released.set_result(is_held)

        if effects and self._links.stands(self._endpoint):
            for effect in effects:
                assert isinstance(effect, Send)
                self._ask(effect.message, settle, time.monotonic() + _RELEASE_S)
        else:
            settle()

    def reason(self) -> str:
        """Return a message that explains why the lock has not been acquired."""
        if not self._links.stands(self._endpoint):
            return self._links.absence(self._endpoint)
        return "another client holds it, or the lock server has just started"

    def is_held(self) -> bool:
        self._apply(self._member.poll(time.monotonic()))
        return self._member.state == HELD

    def tick(self, now: float) -> None:
        self._links.tick(now)
        self._apply(self._member.poll(now))
        if self._member.state != HELD and (self._entered is None or self._entered.done()):
            self._holder = None

    def wake_at(self) -> float | None:
        return earliest(self._links.wake_at(), self._member.wake_at())

    def end(self) -> None:
        if self._entered is not None and not self._entered.done():
            self._entered.set_exception(self._links.failure or ConnectionError("the lock client was closed"))

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        if stands and self._unsent is not None:
            self._ask(self._unsent, self._on_reply, inf)
            self._unsent = None

    def _ask(self, message: Message, reply: Reply, deadline: float) -> None:
        self._links.ask(self._endpoint, self._client + pack(self._realm, message), reply, deadline)

    def _on_reply(self, body: memoryview | None) -> None:
        if body:
            try:
                self._apply(self._member.receive(parse(self._realm, bytes(body)), time.monotonic()))
            except RemoteError:
                pass  # the member retries its request

    def _apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(message=message):
                    if self._links.stands(self._endpoint):
                        self._ask(message, self._on_reply, inf)
                    else:
                        self._unsent = message
                case Granted(fence) if self._entered is not None and not self._entered.done():
                    self._entered.set_result(_number(fence))


class Lock(ReconnectsAfterFork):
    """A client for the lock `name` on the LockServer at `endpoint`. Threads that share the client also
    exclude each other. `timeout_s` is the default timeout of `acquire`. A forked process is a separate
    holder, and starts without the lock."""

    def __init__(self, endpoint: str, name: str, *, timeout_s: float = 60.0, key: Key = None) -> None:
        self._name = _checked(name)
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._endpoint = to_connect(endpoint)
        self._keys = keys_of(key)
        super().__init__()

    def _connect(self) -> None:
        self._work = _LockIO(self._endpoint, self._name)
        self._loop = ThreadLoop(self._work, "Lock", keys=self._keys).close_with(self)
        self._local_lock = threading.Lock()

    def acquire(self, timeout_s: float | None = None) -> int:
        """Wait for the lock and return its fencing token. Raises TimeoutError."""
        timeout_s = self._timeout_s if timeout_s is None else seconds("timeout_s", timeout_s)
        deadline = time.monotonic() + timeout_s
        self._reconnect_if_forked()
        if not self._local_lock.acquire(timeout=timeout_s):
            raise _not_acquired(self._name, timeout_s, "another thread of this process holds it")
        entered: Future[int] = Future()
        try:
            self._loop.do(lambda: self._work.request(entered, self))
            return result_of(entered, max(0.0, deadline - time.monotonic()))
        except TimeoutError:
            self._abandon()
            raise _not_acquired(self._name, timeout_s, self._work.reason()) from None
        except BaseException:
            self._abandon()
            raise

    def release(self) -> None:
        """Release the lock. Raises LockLost if it had been lost, or RuntimeError if it was not acquired."""
        if not self._release():
            raise _lost(self._name)

    def check(self) -> None:
        """Raise LockLost if the lock is no longer held. Call this before an action that needs the lock."""
        self._reconnect_if_forked()
        held: Future[bool] = Future()
        self._loop.do(lambda: held.set_result(self._work.is_held()))
        if not held.result():
            raise _lost(self._name)

    def close(self) -> None:
        """Disconnect. If the lock is held, it becomes available when its lease expires."""
        self._stop_reconnecting()
        self._loop.close()

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if not self._release() and kind is None:
            raise _lost(self._name)

    def _abandon(self) -> None:
        """Cancel the lock request without waiting for the server."""
        with suppress(RuntimeError, WrongServer):  # the loop has already ended
            self._loop.do(lambda: self._work.release(Future()))
        self._local_lock.release()

    def _release(self) -> bool:
        self._reconnect_if_forked()
        if not self._local_lock.locked():
            raise _not_held(self._name)
        released: Future[bool] = Future()
        try:
            self._loop.do(lambda: self._work.release(released))
            return released.result()
        finally:
            self._local_lock.release()


class AsyncLock:
    """The asyncio variant of Lock, bound to the first loop that acquires it. Tasks may share it."""

    def __init__(self, endpoint: str, name: str, *, timeout_s: float = 60.0, key: Key = None) -> None:
        self._name = _checked(name)
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._work = _LockIO(to_connect(endpoint), name)
        self._keys = keys_of(key)
        self._loop: AsyncioLoop | None = None
        self._local_lock = asyncio.Lock()

    async def acquire(self, timeout_s: float | None = None) -> int:
        """Wait for the lock and return its fencing token. Raises TimeoutError."""
        timeout_s = self._timeout_s if timeout_s is None else seconds("timeout_s", timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._acquire()
        except TimeoutError:
            raise _not_acquired(self._name, timeout_s, self._work.reason()) from None

    async def release(self) -> None:
        """Release the lock. Raises LockLost if it had been lost, or RuntimeError if it was not acquired."""
        if not await self._release():
            raise _lost(self._name)

    def check(self) -> None:
        """Raise LockLost if the lock is no longer held. Call this before an action that needs the lock."""
        if self._loop is None or not self._work.is_held():
            raise _lost(self._name)

    async def close(self) -> None:
        """Disconnect. If the lock is held, it becomes available when its lease expires."""
        if self._loop is not None:
            self._loop.close()

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if not await self._release() and kind is None:
            raise _lost(self._name)

    async def _acquire(self) -> int:
        if self._loop is None:
            self._loop = AsyncioLoop(self._work, keys=self._keys).close_with(self)
        await self._local_lock.acquire()
        entered: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        try:
            self._loop.do(lambda: self._work.request(entered, self))
            return await entered
        except BaseException:
            # This includes cancellation by a timeout. Cancel the request without waiting for the server.
            self._local_lock.release()
            with suppress(RuntimeError, WrongServer):  # the loop has already ended
                self._loop.do(lambda: self._work.release(asyncio.get_running_loop().create_future()))
            raise

    async def _release(self) -> bool:
        if self._loop is None or not self._local_lock.locked():
            raise _not_held(self._name)
        released: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        try:
            self._loop.do(lambda: self._work.release(released))
            return await released
        finally:
            self._local_lock.release()


def _checked(name: object) -> str:
    if not isinstance(name, str) or not name:
        raise ValueError(f"the lock name must be a non-empty string, got {name!r}")
    return name


def _lost(name: str) -> LockLost:
    return LockLost(f"the lock {name!r} is no longer held: its lease expired")


def _not_held(name: str) -> RuntimeError:
    return RuntimeError(f"cannot release the lock {name!r}: it was not acquired")


def _not_acquired(name: str, timeout_s: float, reason: str) -> TimeoutError:
    return TimeoutError(f"could not acquire the lock {name!r} within {timeout_s:g} s: {reason}")
