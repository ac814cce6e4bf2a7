"""Mutual exclusion with a token passed around a ring, including recovery from a lost token.

Guarantees
  - A member may take the lock once per visit of the token, so it waits for at most n-1 other members. An
    acquisition takes 1 message if all members compete, and n if only one does. An idle ring sends one message
    every rest_s.
  - The token's number increases with each pass and is used for fencing. A member accepts only tokens above
    the highest number it knows, which eliminates duplicate and outdated tokens.
  - A member that has not seen the token for lost_s probes all others. If none has seen it, that member
    creates a token of a higher generation, for a ring of those that responded. The first token is created
    this way too.
  - The token holder probes excluded members every lost_s, and readmits those that respond.
Not guaranteed
  - Exclusion under false suspicion. A paused holder may resume with an old token after the ring was rebuilt
    without it, and each side of a partition has its own token. Only the resource's fencing check keeps
    holders apart. The lower token is dropped when the two meet.
  - A grant while the token is lost, which lasts up to twice lost_s plus the search. There are no leases, so a
    live holder that never releases the lock blocks the ring.

Messages (`fence` is the highest known token number; in TOKEN it is the token's own number)
  TOKEN   members: the current ring
  PROBE   number: the search id. Asks when the token was last seen; also sent to excluded members
  ANSWER  number: the search id; time: how long ago the sender saw the token. A time of 0 stops the search:
          the sender has the token, or is searching too and has priority because its id is lower

The bits of a token number, from the highest: generation (24), creator (16), creator's restart count (24),
passes (40), zeros (24). Token numbers are unique. A grant's fencing number is the token number with the
holder's restart count in the lowest 24 bits. A duplicate token that reaches a restarted holder therefore
yields a different fencing number.
"""

from collections import Counter, deque
from collections.abc import Iterable
from typing import Final

from patterns.errors import LocalError, RemoteError
from patterns.mutex.interface import (
    FENCE_MAX,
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

TOKEN, PROBE, ANSWER = 21, 22, 23

RESTING = "resting"

#: (state, event) → next state. The member has the token in states RESTING and HELD.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (IDLE, "request"): WAITING,
    (IDLE, "token"): RESTING,
    (RESTING, "request"): HELD,
    (RESTING, "pass"): IDLE,
    (RESTING, "newer known"): IDLE,
    (WAITING, "token"): HELD,
    (WAITING, "release"): IDLE,
    (HELD, "release"): RESTING,
    (HELD, "newer known"): LOST,
    (HELD, "refused"): LOST,
    (LOST, "release"): IDLE,
}

WATCHING, SEARCHING = "watching", "searching"

#: (state, event) → next state of the lost-token detector, which runs in every state of the member.
WATCH_TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (WATCHING, "silence"): SEARCHING,
    (WATCHING, "heard of it"): WATCHING,
    (SEARCHING, "heard of it"): WATCHING,
    (SEARCHING, "lower searches"): WATCHING,
    (SEARCHING, "nobody has it"): WATCHING,
}

_HISTORY: Final = 32
_GENERATION_SHIFT: Final = 104
_MAKER_SHIFT: Final = 88
_INCARNATION_SHIFT: Final = 64
_INCARNATION_MAX: Final = 0xFF_FFFF
_PASS: Final = 1 << 24


class TokenRing:
    """One process in a distributed lock that passes a token around a ring. Only the token's holder may lock.

    Args:
        members: The ids of all processes, including this one. The ring is ordered by id.
        incarnation: The number of previous starts, persisted by the caller. It keeps new tokens unique.
        rest_s: How long an idle member keeps the token. Longer saves messages; shorter reduces latency.
        lost_s: Time without the token after which a search for it starts. It should exceed a round in which
            every member takes the lock. A shorter time gives faster recovery.
        answer_s: Timeout for responses to a search. Slower members are excluded from the ring.
    """

    def __init__(
        self,
        me: int,
        members: Iterable[int],
        incarnation: int,
        rest_s: float,
        lost_s: float,
        answer_s: float,
        now: float,
    ) -> None:
        everybody = sorted(set(members))
        if me not in everybody or not all(0 <= each <= MEMBER_MAX for each in everybody):
            raise LocalError(f"members {everybody} must include {me} and be in [0, {MEMBER_MAX}]")
        if len(everybody) > MEMBERS_MAX or not 0 <= incarnation <= _INCARNATION_MAX:
            raise LocalError(
                f"at most {MEMBERS_MAX} members per lock; incarnation (restart count) must be in [0, 2^24)"
            )
        if rest_s < 0 or not 0 < answer_s <= lost_s or rest_s >= lost_s:
            raise LocalError("arguments must satisfy 0 <= rest_s < lost_s and 0 < answer_s <= lost_s")
        self.state = IDLE
        self.watch = WATCHING
        self._me = me
        self._others = frozenset(everybody) - {me}
        self._incarnation = incarnation
        self._rest_s = rest_s
        self._lost_s = lost_s
        self._answer_s = answer_s
        # Stagger the timeouts by ring position, so that usually only one member searches.
        self._timeout_s = lost_s + everybody.index(me) * answer_s / 4
        # The highest known token number, and the number and ring of the last token that this member had.
        self._highest = 0
        self._token = 0
        self._ring: tuple[int, ...] = ()
        # When any member is last known to have seen the token, and when our timeout started.
        self._seen_at = now - self._timeout_s
        self._timeout_from = now
        self._rest_until = 0.0
        self._probe_at = now
        self._search_until = 0.0
        self._search = incarnation << 32
        self._answered: set[int] = set()
        # Excluded members that have sent a message since, and will be readmitted.
        self._returning: set[int] = set()
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def request(self, now: float) -> list[Effect]:
        """Request the lock. Raise LocalError if the previous request has not been released."""
        self._step("request")
        return [Granted(self._fence, None)] if self.state == HELD else []

    def release(self, now: float) -> list[Effect]:
        """Release the lock or withdraw the request. Raise LocalError if no request is active."""
        self._step("release")
        return self._pass_on(now) if self.state == RESTING else []

    def refused(self, highest: int, now: float) -> list[Effect]:
        """Give up the lock and drop the ring's token, because the shared resource rejected it as outdated.

        Such a rejection is also expected after all members restart, because token numbers then start over.
        The next token will be above `highest`, the newest that the resource has seen. Raise LocalError unless
        the lock is held and `highest` fits in 128 bits.
        """
        if not 0 <= highest <= FENCE_MAX:
            raise LocalError(f"highest must be an unsigned 128-bit integer, got {highest}", self._history)
        self._step("refused")
        self._highest = max(self._highest, highest - highest % _PASS)
        self._timeout_from = now
        return [Lost(self._fence, "the shared resource has seen a newer fencing token")]

    def receive(self, message: Message, now: float) -> list[Effect]:
        """Handle a peer's lock message, and return the messages to send and any notice that the lock was
        acquired or lost. Raise RemoteError if the message is invalid."""
        self._validate(message)
        kind, sender, number, fence, time_s, members = message
        if sender not in self._ring:
            self._returning.add(sender)
        if kind == TOKEN:
            return self._on_token(fence, members, now)
        if kind == PROBE:
            return self._on_probe(sender, number, fence, now)
        return self._on_answer(sender, number, fence, time_s, now)

    def poll(self, now: float) -> list[Effect]:
        if self.state in (RESTING, HELD):
            effects = self._probe_excluded(now)
            if self.state == RESTING and now >= self._rest_until:
                effects += self._pass_on(now)
            return effects
        if self.watch == SEARCHING:
            return self._make_token(now) if now >= self._search_until else []
        if now >= self._timeout_from + self._timeout_s:
            return self._begin_search(now)
        return []

    def wake_at(self) -> float | None:
        if self.state == RESTING:
            return min(self._rest_until, self._probe_at)
        if self.state == HELD:
            return self._probe_at
        return self._search_until if self.watch == SEARCHING else self._timeout_from + self._timeout_s

    @property
    def _fence(self) -> int:
        return self._token | self._incarnation

    def _on_token(self, token: int, ring: tuple[int, ...], now: float) -> list[Effect]:
        if token <= self._highest:
            self.counters["old tokens"] += 1
            return []
        effects = self._drop_if_older(token)
        self._highest = self._token = token
        self._ring = ring
        self._returning.difference_update(ring)
        self._record_sighting(now)
        if self.state == LOST:
            # The caller has not released its lost grant yet. Pass the token on; fencing blocks the caller.
            return effects + self._send_on(now)
        self._step("token")
        effects += self._probe_excluded(now)
        if self.state == HELD:
            return [*effects, Granted(self._fence, None)]
        self._rest_until = now + self._rest_s
        return effects if self._rest_s else effects + self._pass_on(now)

    def _pass_on(self, now: float) -> list[Effect]:
        if set(self._ring) | self._returning == {self._me}:
            # This is the only member. Increase the number anyway, because each grant needs its own.
            self._token = self._highest = self._token + _PASS
            self._rest_until = now + max(self._rest_s, self._answer_s)
            return []
        self._step("pass")
        return self._send_on(now)

    def _send_on(self, now: float) -> list[Effect]:
        self._ring = tuple(sorted({*self._ring, self._me, *self._returning}))
        self._returning.clear()
        successor = self._ring[(self._ring.index(self._me) + 1) % len(self._ring)]
        self._seen_at = self._timeout_from = now
        if successor == self._me:
            return []
        return [Send(successor, Message(TOKEN, self._me, fence=self._token + _PASS, members=self._ring))]

    def _drop_if_older(self, known: int) -> list[Effect]:
        """Drop our lock token if another process has seen a newer one, and remember the newer number."""
        if known <= self._highest:
            return []
        self._highest = known
        if self.state not in (RESTING, HELD):
            return []
        self.counters["dropped"] += 1
        self._step("newer known")
        return [Lost(self._fence, "another process created a newer lock token")] if self.state == LOST else []

    def _record_sighting(self, seen_at: float) -> None:
        self._step_watch("heard of it")
        self._seen_at = max(self._seen_at, seen_at)
        self._timeout_from = max(self._timeout_from, self._seen_at)

    def _begin_search(self, now: float) -> list[Effect]:
        self._step_watch("silence")
        self._answered = set()
        self._search_until = now + self._answer_s
        self.counters["searches"] += 1
        return self._probe(self._others) or self._make_token(now)

    def _make_token(self, now: float) -> list[Effect]:
        self._step_watch("nobody has it")
        self.counters["made"] += 1
        generation = (self._highest >> _GENERATION_SHIFT) + 1
        token = (
            generation << _GENERATION_SHIFT
            | self._me << _MAKER_SHIFT
            | self._incarnation << _INCARNATION_SHIFT
        )
        return self._on_token(token, tuple(sorted({self._me, *self._answered})), now)

    def _probe_excluded(self, now: float) -> list[Effect]:
        if now < self._probe_at:
            return []
        self._probe_at = now + self._lost_s
        left_out = self._others.difference(self._ring)
        return self._probe(left_out) if left_out else []

    def _probe(self, members: Iterable[int]) -> list[Effect]:
        self._search += 1
        probe = Message(PROBE, self._me, self._search, self._highest)
        return [Send(member, probe) for member in sorted(members)]

    def _on_probe(self, sender: int, search: int, highest: int, now: float) -> list[Effect]:
        effects = self._drop_if_older(highest)
        age_s = min(now - self._seen_at, self._timeout_s)
        if self.watch == SEARCHING and sender < self._me:
            self._step_watch("lower searches")
            self._timeout_from = now
        elif self.watch == SEARCHING or self.state in (RESTING, HELD):
            age_s = 0.0
        return [*effects, Send(sender, Message(ANSWER, self._me, search, self._highest, age_s))]

    def _on_answer(self, sender: int, search: int, highest: int, age_s: float, now: float) -> list[Effect]:
        effects = self._drop_if_older(highest)
        if self.watch != SEARCHING or search != self._search:
            return effects
        if age_s < self._lost_s:
            self._record_sighting(now - age_s)
            return effects
        self._answered.add(sender)
        if self._answered == self._others:
            effects += self._make_token(now)
        return effects

    def _validate(self, message: Message) -> None:
        kind, sender, number, fence, _, members = message
        if sender not in self._others:
            raise RemoteError(f"sender {sender} is not one of the other members of this lock", self._history)
        if not 0 <= fence <= FENCE_MAX or fence % _PASS:
            raise RemoteError(f"member {sender} sent invalid token number {fence:#x}", self._history)
        if kind == TOKEN:
            if not {self._me, sender} <= set(members) <= {self._me, *self._others} or not fence:
                raise RemoteError(f"member {sender} sent an invalid token for ring {members}", self._history)
        elif kind == ANSWER:
            if number > self._search:
                raise RemoteError(f"member {sender} replied to unknown token search {number}", self._history)
        elif kind != PROBE:
            raise RemoteError(f"member {sender} sent unknown message kind {kind}", self._history)

    def _step(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise LocalError(f"event {event!r} is not allowed in state {self.state!r}", self._history)
        self._history.append(f"{self.state} --{event}--> {after}, token {self._token:#x}")
        self.state = after

    def _step_watch(self, event: str) -> None:
        before, self.watch = self.watch, WATCH_TRANSITIONS[self.watch, event]
        if before != self.watch:
            self._history.append(f"{before} --{event}--> {self.watch}")

    def check(self) -> None:
        """Assert that a process holding the lock token knows no newer one and does not consider it lost."""
        assert self._token <= self._highest
        if self.state in (RESTING, HELD):
            assert self._token == self._highest
            assert self._me in self._ring
            assert self.watch == WATCHING
        assert self._me not in self._returning
