"""Pairs of web servers that cannot talk, though the balancer reaches both: a firewall's mistake does that.

What lives here: which pairs rest, which server noticed, and when it is tried again. What must not: what
is placed and copied meanwhile, which is for the callers of `apart` (placement.py, repair.py, rebalance.py,
surplus.py); and servers that nobody reaches, which are the watcher's and the probes'.

A pair rests as soon as one of the two reports that a copy failed since the other was silent. Besides, the
servers are asked one after the other whether they reach each other, so that most pairs are found before a
put meets them; one such miss may be a lost connection, two in a row are not. No put or repair is ever the one
that tries a pair again: the server that met the silence is asked, at growing intervals, and the pair is used
again when it has got an answer. Where such answers come and copies fail all the same, as where large
packets alone are lost, the pair rests twice as long each time.

Bounds: PAIRS_MAX pairs, one question at a time for each, and one a second to find new ones.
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

#: How often a question is sent to find a pair, and about how many others each server is asked: a thousand
#: must not all connect to one another.
_LOOK_S: Final = 1.0
_OTHERS_MAX: Final = 16
#: After a miss the same is asked again, the next times after twice as long each, up to the second figure:
#: an opened firewall is noticed within that.
_AGAIN_S: Final = 1.0
_AGAIN_MAX_S: Final = 5.0
#: Questions without an answer, in a row, that make a pair rest.
_MISSES: Final = 2
#: How long a pair rests at least after a copy met the silence; twice as long after the next, and so on.
_REST_S: Final = 2.0
_REST_MAX_S: Final = 60.0
#: So long after its last rest it is forgotten how often a pair had to.
_FORGET_S: Final = 300.0
#: The other server's answer takes REACH_S at the most, the way to the one that is asked the rest.
_TIMEOUT_S: Final = REACH_S + 1.0
#: How many servers are tried as the first of those that are to talk with each other.
_FIRSTS_MAX: Final = 16

Pair = tuple[int, int]


class Reaching(Purpose, frozen=True):
    """What a Reach is for: whether `server` reaches this life of `other`."""

    server: int
    other: int
    incarnation: int


class _Doubt(Struct):
    """What is held against a pair. server: the one that got no answer from `other`; since: from when on the
    pair rests; 0: it does not."""

    server: int
    other: int
    ask_at: float
    since: float = 0.0
    misses: int = 0  # questions in a row that found silence
    copies: int = 0  # times that a copy did, and began a rest
    until: float = 0.0  # it rests until then, whatever a question says


class Pairs:
    def __init__(self, members: Members, now: float) -> None:
        self._members = members
        self._doubts: dict[Pair, _Doubt] = {}
        self.resting: frozenset[Pair] = frozenset()
        """Pairs that cannot talk: the lower number first."""
        self._look_at = now + _LOOK_S
        self._looked = 0
        self._mute: dict[int, int] = {}  # server that does not know the question → in which life

    # -- asked -------------------------------------------------------------------------------

    def apart(self, one: int, other: int) -> bool:
        return bool(self.resting) and _pair(one, other) in self.resting

    def reaches(self, number: int, others: Iterable[int]) -> bool:
        """Whether it can talk with at least one of these."""
        return not self.resting or any(not self.apart(number, other) for other in others)

    def torn(self, numbers: Collection[int]) -> bool:
        """Whether two of these cannot talk."""
        return bool(self.resting) and any(self.apart(*pair) for pair in combinations(numbers, 2))

    def choose(self, numbers: Iterable[int], count: int) -> list[int]:
        """The first of these that can all talk with each other. If there are not so many, others make up for
        them: to try is better than to refuse."""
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
        """Which of these cannot talk, for people; empty if all can."""
        pairs = [doubt for pair, doubt in self._doubts.items() if pair in self.resting]
        torn = [self._both(doubt) for doubt in pairs if {doubt.server, doubt.other} <= {*numbers}]
        return ", ".join(f"{server.name} gets no answer from {other.name}" for server, other in torn)

    def status(self, now: float) -> list[SilentPair]:
        """Those that rest, the longest first."""
        resting = [(doubt.since, *self._both(doubt)) for doubt in self._doubts.values() if doubt.since]
        resting.sort(key=lambda each: each[0])
        return [SilentPair(server.name, other.name, now - since) for since, server, other in resting]

    # -- what is found out -----------------------------------------------------------------------

    def silent(self, number: int, source: int, now: float) -> Effects:
        """A server reported that a copy failed since its source did not answer."""
        doubt = self._doubt(number, source, now)
        if doubt is None or doubt.since:
            return []
        doubt.server, doubt.other = number, source
        doubt.copies += 1
        doubt.until = now + min(_REST_MAX_S, _REST_S * 2.0 ** min(doubt.copies - 1, 10))
        doubt.ask_at = now
        return self._rest(doubt, now)

    def answered(self, asked: Reaching, answer: object, now: float) -> Effects:
        """What came of a question: Reached, an Error of a server that does not know it, or (None) nothing."""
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
            # It may be noted from an earlier time, when the other one of the two had met the silence.
            doubt.server, doubt.other = asked.server, asked.other
        doubt.misses += 1
        doubt.ask_at = now + min(_AGAIN_MAX_S, _AGAIN_S * 2.0 ** min(doubt.misses - 1, 10))
        return self._rest(doubt, now) if not doubt.since and doubt.misses >= _MISSES else []

    def _heard(self, doubt: _Doubt, server: int, now: float) -> Effects:
        """One of the two got an answer. That the other one does not is known only from itself."""
        if server != doubt.server:
            return []
        doubt.misses = 0
        doubt.ask_at = max(now + _AGAIN_S, doubt.until)
        return self._use_again(doubt, now) if now >= doubt.until else []

    def _doubt(self, number: int, other: int, now: float) -> _Doubt | None:
        """What is held against the two; None if one of them is ill itself, or is not another server."""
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
        text = f"{server.name} gets no answer from {other.name} at {other.pages_endpoint}"
        return [Log("warning", f"{text}, though both are alive: no page is placed on the two together")]

    def _use_again(self, doubt: _Doubt, now: float) -> Effects:
        if not doubt.since:
            return []
        doubt.since = 0.0
        doubt.until = now
        self.resting -= {_pair(doubt.server, doubt.other)}
        server, other = self._both(doubt)
        return [Log("info", f"{server.name} and {other.name} are used together again")]

    def _both(self, doubt: _Doubt) -> tuple[Server, Server]:
        return self._members.by_number[doubt.server], self._members.by_number[doubt.other]

    def renewed(self, number: int) -> None:
        """A server died, or began a new life: it may be somewhere else by now."""
        for pair in [pair for pair in self._doubts if number in pair]:
            del self._doubts[pair]
            self.resting -= {pair}

    # -- time ------------------------------------------------------------------------------------

    def tick(self, now: float) -> Effects:
        effects: Effects = []
        for pair, doubt in list(self._doubts.items()):
            if not (doubt.since or doubt.misses) and now >= doubt.until + _FORGET_S:
                del self._doubts[pair]
            elif now < doubt.ask_at or not (doubt.since or doubt.misses):
                continue
            elif self._is_mute(doubt.server):
                # Its next copy will tell.
                doubt.misses = 0
                effects += self._use_again(doubt, now) if now >= doubt.until else []
            elif all(each.sure for each in self._both(doubt)):
                doubt.ask_at = now + _TIMEOUT_S  # unless there is an answer before
                effects.append(self._ask(*self._both(doubt)))
        return effects + self._look(now)

    def _look(self, now: float) -> Effects:
        """Ask the next server about the next other one."""
        if now < self._look_at:
            return []
        self._look_at = now + _LOOK_S
        servers = [server for server in self._members.by_id.values() if server.sure]
        if len(servers) < 2:
            return []
        # First each about its neighbour, then about the one after that, so that all are asked equally often.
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
        """A pair that rests is noted with the reason, and bounds hold."""
        assert self.resting == {pair for pair, doubt in self._doubts.items() if doubt.since}
        assert len(self._doubts) <= PAIRS_MAX


def _pair(one: int, other: int) -> Pair:
    return (one, other) if one < other else (other, one)
