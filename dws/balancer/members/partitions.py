"""Detects partial network partitions: pairs of web servers that reach the balancer but not each other.

A pair is blocked as soon as one server reports that a copy from the other timed out. Servers are also asked
in turn to probe each other, so that most partitions are found before an upload is affected. Two consecutive
failed probes block a pair, since a single failure may be just a lost connection.

Recovery is tested by probes, not by uploads or repairs. The server that saw the timeout probes the other at
growing intervals, and the pair is unblocked after a success. If probes succeed but copies still fail, for
example because only large packets are lost, the blocking time doubles each time.

At most PAIRS_MAX pairs are tracked, with one probe in flight each, plus one discovery probe per second.
"""

from collections.abc import Collection, Iterable
from itertools import combinations, islice
from typing import Final

from msgspec import Struct

from dws.balancer.core.events import Ask
from dws.balancer.members.membership import Members
from dws.balancer.members.server import Server
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import PAIRS_MAX, REACH_S
from dws.protocol.messages import Reach, Reached, SilentPair

#: The interval between discovery probes, and the number of peers that each server probes. The limit keeps a
#: thousand servers from all connecting to each other.
_DISCOVER_S: Final = 1.0
_OTHERS_MAX: Final = 16
#: The initial and maximum retry delay after a failed probe. The delay doubles each time. The maximum is also
#: how long it can take to notice that a firewall was fixed.
_AGAIN_S: Final = 1.0
_AGAIN_MAX_S: Final = 5.0
#: The number of consecutive failed probes after which two web servers count as partitioned.
_MISSES: Final = 2
#: The initial and maximum time for which a pair is blocked after a copy timed out. It doubles each time.
_BLOCK_S: Final = 2.0
_BLOCK_MAX_S: Final = 60.0
#: A pair's failure history is discarded this long after it was last blocked.
_FORGET_S: Final = 300.0
#: The probe between the two servers takes up to REACH_S. The rest allows for the balancer's own round trip.
_TIMEOUT_S: Final = REACH_S + 1.0
#: The number of starting servers tried when searching for a set of mutually reachable servers.
_FIRSTS_MAX: Final = 16

Pair = tuple[int, int]


class Reaching(Purpose, frozen=True):
    """Identifies a request that web server `server` test whether it can reach web server `other`."""

    server: int
    other: int
    incarnation: int


class _PairState(Struct):
    """The failure history of a pair of servers, in which `server` got no response from `other`."""

    server: int
    other: int
    ask_at: float
    since: float = 0.0  # when the pair was blocked; 0: it is not blocked
    misses: int = 0  # consecutive failed probes
    copies: int = 0  # how often a copy timeout has blocked the pair
    until: float = 0.0  # the pair stays blocked until then, even if probes succeed


class Partitions:
    def __init__(self, members: Members, now: float) -> None:
        self._members = members
        self._states: dict[Pair, _PairState] = {}
        self.blocked: frozenset[Pair] = frozenset()
        """The pairs of servers that cannot reach each other, lower number first."""
        self._discover_at = now + _DISCOVER_S
        self._discoveries = 0

    def is_blocked(self, one: int, other: int) -> bool:
        return bool(self.blocked) and _pair(one, other) in self.blocked

    def reaches(self, number: int, others: Iterable[int]) -> bool:
        """Return True if the server can reach at least one of `others`."""
        return not self.blocked or any(not self.is_blocked(number, other) for other in others)

    def any_blocked(self, numbers: Collection[int]) -> bool:
        """Return True if any two of these servers cannot reach each other."""
        return bool(self.blocked) and any(self.is_blocked(*pair) for pair in combinations(numbers, 2))

    def choose(self, numbers: Iterable[int], count: int) -> list[int]:
        """Return the first `count` servers that can all reach each other. If there are too few, fill up with
        the others, because trying is better than refusing."""
        if not self.blocked:
            return list(islice(numbers, count))
        numbers = list(numbers)
        best: list[int] = []
        for index in range(min(len(numbers), _FIRSTS_MAX)):
            chosen: list[int] = []
            for number in numbers[index:]:
                if len(chosen) < count and not any(self.is_blocked(number, each) for each in chosen):
                    chosen.append(number)
            best = max(best, chosen, key=len)
            if len(best) == count:
                return best
        return [*best, *(number for number in numbers if number not in best)][:count]

    def text(self, numbers: Collection[int]) -> str:
        """Return a message naming which of these web servers cannot reach each other, or "" if all can."""
        partitions = [state for pair, state in self._states.items() if pair in self.blocked]
        cut = [self._both(state) for state in partitions if {state.server, state.other} <= {*numbers}]
        return ", ".join(f"{server.name} cannot reach {other.name}" for server, other in cut)

    def status(self, now: float) -> list[SilentPair]:
        """Return the pairs of web servers that cannot reach each other, oldest partition first."""
        blocked = [(state.since, *self._both(state)) for state in self._states.values() if state.since]
        blocked.sort(key=lambda each: each[0])
        return [SilentPair(server.name, other.name, now - since) for since, server, other in blocked]

    def silent(self, number: int, source: int, now: float) -> Effects:
        """Mark two web servers as partitioned, because one timed out while copying from the other."""
        state = self._state_of(number, source, now)
        if state is None or state.since:
            return []
        state.server, state.other = number, source
        state.copies += 1
        state.until = now + min(_BLOCK_MAX_S, _BLOCK_S * 2.0 ** min(state.copies - 1, 10))
        state.ask_at = now
        return self._block(state, now)

    def answered(self, asked: Reaching, answer: object, now: float) -> Effects:
        """Handle the result of a connectivity test between two web servers."""
        if not isinstance(answer, Reached):
            return []
        state = self._states.get(_pair(asked.server, asked.other))
        if answer.answered:
            return self._probe_succeeded(state, asked.server, now) if state is not None else []
        state = self._state_of(asked.server, asked.other, now)
        if state is None or self._members.by_number[asked.other].incarnation != asked.incarnation:
            return []
        if not (state.since or state.misses):
            # An old entry may describe a failure in the opposite direction.
            state.server, state.other = asked.server, asked.other
        state.misses += 1
        state.ask_at = now + min(_AGAIN_MAX_S, _AGAIN_S * 2.0 ** min(state.misses - 1, 10))
        return self._block(state, now) if not state.since and state.misses >= _MISSES else []

    def _probe_succeeded(self, state: _PairState, server: int, now: float) -> Effects:
        """Record that web server `server` reached the pair's other server, and unblock the pair if due."""
        # Only a probe from the server that saw the timeout proves that the connection works again.
        if server != state.server:
            return []
        state.misses = 0
        state.ask_at = max(now + _AGAIN_S, state.until)
        return self._unblock(state, now) if now >= state.until else []

    def _state_of(self, number: int, other: int, now: float) -> _PairState | None:
        """Get or create two web servers' connection failure history. None if unhealthy, or over PAIRS_MAX."""
        by_number = self._members.by_number
        if number == other or not all(n in by_number and by_number[n].preferred for n in (number, other)):
            return None
        pair = _pair(number, other)
        if pair not in self._states:
            if len(self._states) >= PAIRS_MAX:
                return None
            self._states[pair] = _PairState(number, other, now)
        return self._states[pair]

    def _block(self, state: _PairState, now: float) -> Effects:
        state.since = now
        self.blocked |= {_pair(state.server, state.other)}
        server, other = self._both(state)
        text = f"{server.name} cannot reach {other.name} at {other.pages_endpoint}, though both are alive"
        return [Log("warning", f"{text}: new files will not be replicated between these two servers")]

    def _unblock(self, state: _PairState, now: float) -> Effects:
        if not state.since:
            return []
        state.since = 0.0
        state.until = now
        self.blocked -= {_pair(state.server, state.other)}
        server, other = self._both(state)
        return [Log("info", f"replication between {server.name} and {other.name} is enabled again")]

    def _both(self, state: _PairState) -> tuple[Server, Server]:
        return self._members.by_number[state.server], self._members.by_number[state.other]

    def renewed(self, number: int) -> None:
        """Forget all connection failures between this web server and others. Call this when it dies or
        restarts, because it may come back at an address that the others can reach."""
        for pair in [pair for pair in self._states if number in pair]:
            del self._states[pair]
            self.blocked -= {pair}

    def tick(self, now: float) -> Effects:
        effects: Effects = []
        for pair, state in list(self._states.items()):
            if not (state.since or state.misses) and now >= state.until + _FORGET_S:
                del self._states[pair]
            elif now < state.ask_at or not (state.since or state.misses):
                continue
            elif all(each.preferred for each in self._both(state)):
                state.ask_at = now + _TIMEOUT_S  # unless a reply arrives first
                effects.append(self._ask(*self._both(state)))
        return effects + self._discover(now)

    def _discover(self, now: float) -> Effects:
        """Ask the next pair of web servers, in rotation, to test whether they can reach each other."""
        if now < self._discover_at:
            return []
        self._discover_at = now + _DISCOVER_S
        servers = [server for server in self._members.by_id.values() if server.preferred]
        if len(servers) < 2:
            return []
        # Every server probes its neighbour, then its second neighbour, so all are asked equally often.
        step, first = divmod(self._discoveries, len(servers))
        self._discoveries += 1
        away = 1 + step % min(len(servers) - 1, _OTHERS_MAX)
        server, other = servers[first], servers[(first + away) % len(servers)]
        if self.is_blocked(server.number, other.number):
            return []
        return [self._ask(server, other)]

    def _ask(self, server: Server, other: Server) -> Ask:
        purpose = Reaching(server.number, other.number, other.incarnation)
        return Ask(server.number, Reach(server.incarnation, other.ref()), purpose, _TIMEOUT_S)

    def check(self) -> None:
        """Assert that the set of partitioned server pairs matches their histories and is within its limit."""
        assert self.blocked == {pair for pair, state in self._states.items() if state.since}
        assert len(self._states) <= PAIRS_MAX


def _pair(one: int, other: int) -> Pair:
    return (one, other) if one < other else (other, one)
