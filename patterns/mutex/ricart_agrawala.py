"""Mutual exclusion by permission from all members (Ricart and Agrawala 1981), using Lamport clocks.

Guarantees
  - The lock is granted in the order of the request stamps (Lamport time, restart count, member id). An
    acquisition takes 2(n-1) messages: a REQUEST to and a REPLY from every other member. The holder, and any
    waiter with a lower stamp, defers its REPLY until it releases the lock.
  - A request is never overtaken by the later request of a member that had already seen it.
  - The stamp is the fencing token. Stamps are unique and increase with each acquisition, because a member
    that has replied to a request gives its own later requests a higher stamp.
  - Lost messages only cause delay. REQUESTs are resent to members that have not replied, and a member that
    defers its REPLY sends WAIT so that it is not presumed dead.
Not guaranteed
  - A grant before every other member has replied or been silent for suspect_s. One dead member blocks all
    others for that long. Membership is fixed, and there are no leases.
  - Exclusion under false suspicion. A holder that is partitioned, or paused for longer than suspect_s, is
    skipped without being notified, and both sides of a partition grant the lock. Only the resource's fencing
    check keeps holders apart. A rejected member retries with a higher stamp.
  - That a restarted member's first grant is accepted by the resource, because its Lamport clock was reset.

Messages (`fence` is the request's stamp, and `number` is the sender's clock)
  REQUEST  asks for permission to take the lock
  REPLY    gives permission to the request with that stamp
  WAIT     answers a repeated request: the sender is alive and has priority
"""

from collections import Counter, deque
from collections.abc import Iterable
from typing import Final

from patterns.errors import LocalError, RemoteError
from patterns.mutex.interface import (
    HELD,
    IDLE,
    LOST,
    MEMBER_MAX,
    MEMBERS_MAX,
    WAITING,
    Effect,
    Granted,
    Lost,
    Message,
    Send,
)

REQUEST, REPLY, WAIT = 11, 12, 13

#: (state, event) → next state.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (IDLE, "request"): WAITING,
    (WAITING, "reply"): WAITING,
    (WAITING, "silence"): WAITING,
    (WAITING, "nobody left to wait for"): HELD,
    (WAITING, "release"): IDLE,
    (HELD, "release"): IDLE,
    (HELD, "refused"): LOST,
    (LOST, "release"): IDLE,
}

_HISTORY: Final = 32
_INCARNATION_SHIFT: Final = 16
_INCARNATION_MAX: Final = 0xFFFF_FFFF
_TIME_SHIFT: Final = 48
_NAME_MASK: Final = (1 << _TIME_SHIFT) - 1
_CLOCK_MAX: Final = (1 << 63) - 1


class RicartAgrawala:
    """One process in a distributed lock that needs the permission of all others (Ricart-Agrawala algorithm).

    Args:
        members: The ids of all processes, including this one.
        incarnation: The number of previous starts, persisted by the caller. It keeps fencing tokens unique.
        retry_s: Interval for resending a lock request to members that have not replied.
        suspect_s: Silence after which a member is skipped. It should exceed any pause that a member must
            survive. A shorter time gives faster recovery from a crash.
    """

    def __init__(
        self, me: int, members: Iterable[int], incarnation: int, retry_s: float, suspect_s: float
    ) -> None:
        everybody = set(members)
        if me not in everybody or not all(0 <= each <= MEMBER_MAX for each in everybody):
            raise LocalError(f"members {sorted(everybody)} must include {me} and be in [0, {MEMBER_MAX}]")
        if len(everybody) > MEMBERS_MAX or not 0 <= incarnation <= _INCARNATION_MAX:
            raise LocalError(
                f"at most {MEMBERS_MAX} members per lock; incarnation (restart count) must be in [0, 2^32)"
            )
        if not 0 < retry_s < suspect_s:
            raise LocalError("arguments must satisfy 0 < retry_s < suspect_s")
        self.state = IDLE
        self._me = me
        self._others = tuple(sorted(everybody - {me}))
        self._retry_s = retry_s
        self._suspect_s = suspect_s
        self._clock = 0
        # A stamp is the Lamport time followed by `_name`. `_stamp` is that of the latest request.
        self._name = incarnation << _INCARNATION_SHIFT | me
        self._stamp = self._name
        self._awaited: set[int] = set()
        # Member → stamp of its request, for each REPLY that we have deferred.
        self._deferred: dict[int, int] = {}
        self._suspects: set[int] = set()
        # When each member last sent a message, or when we started waiting for it.
        self._heard_at = dict.fromkeys(self._others, 0.0)
        self._retry_at = 0.0
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def request(self, now: float) -> list[Effect]:
        """Request the lock. Raise LocalError if the previous request has not been released."""
        self._step("request")
        self._clock += 1
        self._stamp = self._clock << _TIME_SHIFT | self._name
        self._awaited = set(self._others) - self._suspects
        for member in self._awaited:
            self._heard_at[member] = now
        self._retry_at = now + self._retry_s
        # Suspected members get the request too, because a response clears the suspicion.
        return [*self._send_requests(self._others), *self._enter_if_free()]

    def release(self, now: float) -> list[Effect]:
        """Release the lock or withdraw the request. Raise LocalError if no request is active."""
        self._step("release")
        self._awaited.clear()
        return self._send_deferred()

    def refused(self, highest: int, now: float) -> list[Effect]:
        """Give up the lock because the shared resource rejected our fencing token as outdated.

        The next request gets a token above `highest`, the newest that the resource has seen. Raise LocalError
        if the lock is not held or `highest` is out of range.
        """
        if not 0 <= highest >> _TIME_SHIFT < _CLOCK_MAX:
            raise LocalError(f"{highest:#x} is not a valid fencing token for this lock", self._history)
        self._step("refused")
        self._clock = max(self._clock, highest >> _TIME_SHIFT)
        lost = Lost(self._stamp, "the shared resource has seen a newer fencing token")
        return [lost, *self._send_deferred()]

    def receive(self, message: Message, now: float) -> list[Effect]:
        """Handle a peer's lock message, and return the messages to send and any notice that the lock was
        acquired. Raise RemoteError if the message is invalid."""
        kind, sender, clock, stamp, *_ = message
        self._validate(kind, sender, clock, stamp)
        self._clock = max(self._clock, clock)
        self._heard_at[sender] = now
        self._suspects.discard(sender)
        if kind == REQUEST:
            return self._on_request(sender, stamp)
        if kind == REPLY:
            return self._on_reply(sender, stamp)
        return []

    def poll(self, now: float) -> list[Effect]:
        if self.state != WAITING or now < self._retry_at:
            return []
        if now - self._retry_at > self._retry_s:
            # This process was paused, so messages sent in the meantime may still be in flight.
            for member in self._awaited:
                self._heard_at[member] = now
        self._retry_at = now + self._retry_s
        for member in sorted(self._awaited):
            if now - self._heard_at[member] >= self._suspect_s:
                self._suspect(member)
        return self._enter_if_free() or self._send_requests(sorted(self._awaited))

    def wake_at(self) -> float | None:
        return self._retry_at if self.state == WAITING else None

    def _on_request(self, sender: int, stamp: int) -> list[Effect]:
        if self.state == HELD or (self.state == WAITING and self._stamp < stamp):
            repeated = self._deferred.get(sender) == stamp
            self._deferred[sender] = stamp
            return [self._send(WAIT, sender, stamp)] if repeated else []
        effects: list[Effect] = [self._send(REPLY, sender, stamp)]
        if self.state == WAITING and sender not in self._awaited:
            # The sender has a lower stamp, but we are not waiting for it: it was suspected, or it has
            # restarted since it replied. It may take the lock now, so we need its permission again.
            self._awaited.add(sender)
            effects += self._send_requests([sender])
        return effects

    def _on_reply(self, sender: int, stamp: int) -> list[Effect]:
        if self.state != WAITING or stamp != self._stamp:
            self.counters["stale"] += 1
            return []
        self._step("reply")
        self._awaited.discard(sender)
        return self._enter_if_free()

    def _suspect(self, member: int) -> None:
        self._step("silence")
        self._awaited.discard(member)
        self._suspects.add(member)
        self.counters["suspicions"] += 1

    def _enter_if_free(self) -> list[Effect]:
        if self._awaited:
            return []
        self._step("nobody left to wait for")
        return [Granted(self._stamp, None)]

    def _send_deferred(self) -> list[Effect]:
        deferred, self._deferred = self._deferred, {}
        return [self._send(REPLY, member, stamp) for member, stamp in deferred.items()]

    def _send_requests(self, members: Iterable[int]) -> list[Effect]:
        return [self._send(REQUEST, member, self._stamp) for member in members]

    def _send(self, kind: int, to: int, stamp: int) -> Send:
        return Send(to, Message(kind, self._me, self._clock, stamp))

    def _validate(self, kind: int, sender: int, clock: int, stamp: int) -> None:
        if sender not in self._heard_at:
            raise RemoteError(f"sender {sender} is not one of the other members of this lock", self._history)
        if kind not in (REQUEST, REPLY, WAIT):
            raise RemoteError(f"member {sender} sent unknown message kind {kind}", self._history)
        if not 0 < stamp >> _TIME_SHIFT <= clock <= _CLOCK_MAX:
            problem = f"lock member {sender} sent invalid stamp {stamp:#x} (its Lamport clock is {clock})"
            raise RemoteError(problem, self._history)
        its_name, name = stamp & _NAME_MASK, self._name
        if kind == REQUEST:
            if its_name & MEMBER_MAX != sender:
                problem = f"member {sender} requested the lock with another member's Lamport stamp {stamp:#x}"
                raise RemoteError(problem, self._history)
        elif (
            its_name & MEMBER_MAX != self._me or its_name > name or (its_name == name and stamp > self._stamp)
        ):
            raise RemoteError(f"member {sender} replied to unknown lock request {stamp:#x}", self._history)

    def _step(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise LocalError(f"event {event!r} is not allowed in state {self.state!r}", self._history)
        self._history.append(f"{self.state} --{event}--> {after}, stamp {self._stamp:#x}")
        self.state = after

    def check(self) -> None:
        """Assert that this process awaits replies only while it requests the lock, and withholds its own
        replies only while it requests or holds the lock."""
        assert bool(self._awaited) == (self.state == WAITING)
        assert self.state in (WAITING, HELD) or not self._deferred
        assert not self._awaited & self._suspects
        assert self._stamp >> _TIME_SHIFT <= self._clock <= _CLOCK_MAX
        assert set(self._deferred) <= set(self._others)
