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

from dws.balancer.effects import Ask
from dws.balancer.membership import Members
from dws.balancer.server import Server
from dws.effects import Effects, Log, Purpose
from dws.limits import PAIRS_MAX, REACH_S
from dws.messages import Error, Reach, Reached, SilentPair

#: The interval between discovery probes, and the number of peers that each server probes. The limit keeps a
#: thousand servers from all connecting to each other.
_LOOK_S: Final = 1.0
_OTHERS_MAX: Final = 16
#: The initial and maximum retry delay after a failed probe. The delay doubles each time. The maximum is also
#: how long it can take to notice that a firewall was fixed.
_AGAIN_S: Final = 1.0
_AGAIN_MAX_S: Final = 5.0
#: Consecutive failed probes that block a pair.
_MISSES: Final = 2
#: The initial and maximum time for which a pair is blocked after a copy timed out. It doubles each time.
_REST_S: Final = 2.0
_REST_MAX_S: Final = 60.0
#: A pair's failure history is discarded this long after it was last blocked.
_FORGET_S: Final = 300.0
#: The probe between the two servers takes up to REACH_S. The rest allows for the balancer's own round trip.
_TIMEOUT_S: Final = REACH_S + 1.0
#: The number of starting servers tried when searching for a set of mutually reachable servers.
_FIRSTS_MAX: Final = 16

Pair = tuple[int, int]


class Reaching(Purpose, frozen=True):
    """Tags a request that `server` probe the given incarnation of the server `other`."""

    server: int
    other: int
    incarnation: int


class _Doubt(Struct):
    """The failure history of a pair of servers, in which `server` got no response from `other`."""

    server: int
    other: int
    ask_at: float
    since: float = 0.0  # when the pair was blocked; 0: it is not blocked
    misses: int = 0  # consecutive failed probes
    copies: int = 0  # how often a copy timeout has blocked the pair
    until: float = 0.0  # the pair stays blocked until then, even if probes succeed


class Pairs:
    def __init__(self, members: Members, now: float) -> None:
        self._members = members
        self._doubts: dict[Pair, _Doubt] = {}
        self.resting: frozenset[Pair] = frozenset()
        """The pairs of servers that cannot reach each other, lower number first."""
        self._look_at = now + _LOOK_S
        self._looked = 0
        self._mute: dict[int, int] = {}  # server too old to support Reach → its incarnation

    def apart(self, one: int, other: int) -> bool:
        return bool(self.resting) and _pair(one, other) in self.resting

    def reaches(self, number: int, others: Iterable[int]) -> bool:
        """Return True if the server can reach at least one of `others`."""
        return not self.resting or any(not self.apart(number, other) for other in others)

    def torn(self, numbers: Collection[int]) -> bool:
        """Return True if any two of these servers cannot reach each other."""
        return bool(self.resting) and any(self.apart(*pair) for pair in combinations(numbers, 2))

    def choose(self, numbers: Iterable[int], count: int) -> list[int]:
        """Return the first `count` servers that can all reach each other.

        If there are too few, fill up with the others, because trying is better than refusing.
        """
        if not self.resting:
            return list(islice(numbers, count))
        numbers = list(numbers)
        best: list[int] = []
        for index in range(min(len(numbers), _FIRSTS_MAX)):
            chosen: list[int] = []
            for number in numbers[index:]:
                if len(chosen) < count and not any(self.apart(number, each) for each in chosen):
                    chosen.append(number)
            best = max(best, chosen, key=len)
            if len(best) == count:
                return best
        return [*best, *(number for number in numbers if number not in best)][:count]

    def text(self, numbers: Collection[int]) -> str:
        """Return a message that lists the partitions among these servers, or "" if there are none."""
        pairs = [doubt for pair, doubt in self._doubts.items() if pair in self.resting]
        torn = [self._both(doubt) for doubt in pairs if {doubt.server, doubt.other} <= {*numbers}]
        return ", ".join(f"{server.name} cannot reach {other.name}" for server, other in torn)

    def status(self, now: float) -> list[SilentPair]:
        """Return the blocked pairs, the longest blocked first."""
        resting = [(doubt.since, *self._both(doubt)) for doubt in self._doubts.values() if doubt.since]
        resting.sort(key=lambda each: each[0])
        return [SilentPair(server.name, other.name, now - since) for since, server, other in resting]

    def silent(self, number: int, source: int, now: float) -> Effects:
        """Block a pair after server `number` reported that a copy from `source` timed out."""
        doubt = self._doubt(number, source, now)
        if doubt is None or doubt.since:
            return []
        doubt.server, doubt.other = number, source
        doubt.copies += 1
        doubt.until = now + min(_REST_MAX_S, _REST_S * 2.0 ** min(doubt.copies - 1, 10))
        doubt.ask_at = now
        return self._rest(doubt, now)

    def answered(self, asked: Reaching, answer: object, now: float) -> Effects:
        """Handle a probe's result: Reached, an Error if the server lacks support, or None on timeout."""
        if isinstance(answer, Error):
            self._mute[asked.server] = self._members.by_number[asked.server].incarnation
        if not isinstance(answer, Reached):
            return []
        doubt = self._doubts.get(_pair(asked.server, asked.other))
        if answer.answered:
            return self._heard(doubt, asked.server, now) if doubt is not None else []
        doubt = self._doubt(asked.server, asked.other, now)
        if doubt is None or self._members.by_number[asked.other].incarnation != asked.incarnation:
            return []
        if not (doubt.since or doubt.misses):
            # An old entry may describe a failure in the opposite direction.
            doubt.server, doubt.other = asked.server, asked.other
        doubt.misses += 1
        doubt.ask_at = now + min(_AGAIN_MAX_S, _AGAIN_S * 2.0 ** min(doubt.misses - 1, 10))
        return self._rest(doubt, now) if not doubt.since and doubt.misses >= _MISSES else []

    def _heard(self, doubt: _Doubt, server: int, now: float) -> Effects:
        """Handle a successful probe. It counts only if it was sent in the direction that had failed."""
        if server != doubt.server:
            return []
        doubt.misses = 0
        doubt.ask_at = max(now + _AGAIN_S, doubt.until)
        return self._use_again(doubt, now) if now >= doubt.until else []

    def _doubt(self, number: int, other: int, now: float) -> _Doubt | None:
        """Return or create the pair's state. Return None for an invalid or unhealthy pair, or at the limit.
        """
        by_number = self._members.by_number
        if number == other or not all(each in by_number and by_number[each].sure for each in (number, other)):
            return None
        pair = _pair(number, other)
        if pair not in self._doubts:
            if len(self._doubts) >= PAIRS_MAX:
                return None
            self._doubts[pair] = _Doubt(number, other, now)
        return self._doubts[pair]

    def _rest(self, doubt: _Doubt, now: float) -> Effects:
        doubt.since = now
        self.resting |= {_pair(doubt.server, doubt.other)}
        server, other = self._both(doubt)
        text = f"{server.name} cannot reach {other.name} at {other.pages_endpoint}, though both are alive"
        return [Log("warning", f"{text}: new pages will not be replicated between these two servers")]

    def _use_again(self, doubt: _Doubt, now: float) -> Effects:
        if not doubt.since:
            return []
        doubt.since = 0.0
        doubt.until = now
        self.resting -= {_pair(doubt.server, doubt.other)}
        server, other = self._both(doubt)
        return [Log("info", f"replication between {server.name} and {other.name} is enabled again")]

    def _both(self, doubt: _Doubt) -> tuple[Server, Server]:
        return self._members.by_number[doubt.server], self._members.by_number[doubt.other]

    def renewed(self, number: int) -> None:
        """Forget the partitions of a server that died or restarted, since its address may have changed."""
        for pair in [pair for pair in self._doubts if number in pair]:
            del self._doubts[pair]
            self.resting -= {pair}

    def tick(self, now: float) -> Effects:
        effects: Effects = []
        for pair, doubt in list(self._doubts.items()):
            if not (doubt.since or doubt.misses) and now >= doubt.until + _FORGET_S:
                del self._doubts[pair]
            elif now < doubt.ask_at or not (doubt.since or doubt.misses):
                continue
            elif self._is_mute(doubt.server):
                # The server cannot probe, so its next copy job has to serve as the test.
                doubt.misses = 0
                effects += self._use_again(doubt, now) if now >= doubt.until else []
            elif all(each.sure for each in self._both(doubt)):
                doubt.ask_at = now + _TIMEOUT_S  # unless a reply arrives first
                effects.append(self._ask(*self._both(doubt)))
        return effects + self._look(now)

    def _look(self, now: float) -> Effects:
        """Send the next discovery probe, cycling through the pairs of servers."""
        if now < self._look_at:
            return []
        self._look_at = now + _LOOK_S
        servers = [server for server in self._members.by_id.values() if server.sure]
        if len(servers) < 2:
            return []
        # Every server probes its neighbour, then its second neighbour, so all are asked equally often.
        step, first = divmod(self._looked, len(servers))
        self._looked += 1
        away = 1 + step % min(len(servers) - 1, _OTHERS_MAX)
        server, other = servers[first], servers[(first + away) % len(servers)]
        if self._is_mute(server.number) or self.apart(server.number, other.number):
            return []
        return [self._ask(server, other)]

    def _is_mute(self, number: int) -> bool:
        return self._mute.get(number) == self._members.by_number[number].incarnation

    def _ask(self, server: Server, other: Server) -> Ask:
        purpose = Reaching(server.number, other.number, other.incarnation)
        return Ask(server.number, Reach(server.incarnation, other.ref()), purpose, _TIMEOUT_S)

    def check(self) -> None:
        """Assert that the blocked pairs match the recorded failures and that the size limit holds."""
        assert self.resting == {pair for pair, doubt in self._doubts.items() if doubt.since}
        assert len(self._doubts) <= PAIRS_MAX


def _pair(one: int, other: int) -> Pair:
    return (one, other) if one < other else (other, one)
