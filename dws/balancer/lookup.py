"""The balancer's data plane: where pages are, best holder first.

What lives here: Locate, what it remembers between two changes of a server's state,
and a sample of recent choices. What must not: which server is best (policy.py), and any
object or call a name more than it needs; it is asked for a hundred thousand names
a second.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from math import isfinite
from operator import itemgetter
from random import Random
from typing import Any, Final

from msgspec import Struct

from dws.balancer.catalog import Catalog
from dws.balancer.entries import HEAD_BYTES, unpack_head
from dws.balancer.health import Health
from dws.balancer.load import Loads
from dws.balancer.membership import Members
from dws.balancer.policy import POLICIES, REASONS, gather
from dws.config import Config
from dws.limits import CHOICES_MAX
from dws.messages import DEAD, Error, Later, Locate, Located, Mark, RecentChoice
from dws.names import below
from dws.places import nearness

_RETRY_S: Final = 0.1
#: Pages that a server may be behind another and still be chosen, for a request that goes there anyway: what
#: a Fetch of its own costs all that take part in it.
_GATHER_PAGES: Final = 8
#: Readers' places whose distance from each server is remembered.
_PLACES_MAX: Final = 256


def _take(pages: dict[str, bytes], names: list[str]) -> Sequence[bytes | None]:
    """The pages of these names, None where there is none.

    Among a million each step on the way to one waits for memory. After the hashes, in a loop that has
    little else to do, the processor waits for several pages at once.
    """
    if len(names) > 1:
        hash(tuple(names))
        try:
            some: tuple[bytes, ...] = itemgetter(*names)(pages)
        except KeyError:
            pass
        else:
            return some
    return [pages.get(name) for name in names]


class Lookup:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        loads: Loads,
        health: Health,
        epoch: int,
        config: Config,
        counters: Counter[str],
        rng: Random,
        shown: Callable[[], Mark | None],
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._health = health
        self._epoch = epoch
        self._policy = POLICIES[config.policy]()
        # To save messages it departs from the policy's choice; any other policy is followed to the letter.
        self._gathers = config.policy == "least-load"
        self._private = [below(prefix) for prefix in config.private]
        self._counters = counters
        self._rng = rng
        self._shown = shown
        self.choices = Choices(config.policy)
        self._live_of: dict[tuple[int, ...], tuple[int, ...]] = {}
        self._near_s = config.near_s
        self._detours: dict[str, dict[int, float]] = {}

    def locate(self, request: Locate, now: float) -> Located | Error:
        """Versions and holders of pages, best holder first, each counted as an assignment. An error where
        what the catalog says is not to be told."""
        if self._members.behind is not None:
            return self._members.behind
        pages, groups = self._catalog.packed, self._catalog.groups.numbered
        loads, far_s, per_page_s = self._loads.download, self._loads.far_s, self._loads.per_page_s
        live_of, policy, rng = self._live_of, self._policy, self._rng
        avoid = self._complaints(request.avoid, now) if request.avoid else None
        gathers, chosen = self._gathers, set[int]()
        detours = self._detours_from(request.place) if request.place else None
        found: list[Any] = []
        later: list[Later] = []
        for packed in _take(pages, request.names):
            if packed is None:
                found.append(None)
                continue
            version, size, digest, list_bytes, number = unpack_head(packed)
            holders = groups[number].holders
            live: Any = live_of.get(holders)
            if live is None:
                live = self.find_live(holders)
            if avoid and live:
                # A client that reaches no live one may reach one that this balancer does not hear.
                live = (
                    [number for number in live if number not in avoid]
                    or [number for number in holders if number not in avoid]
                    or live
                )
            if detours and len(live) == 2 and detours[live[0]] != detours[live[1]]:
                # A copy in each of two regions, as most pages have there: the policy has nothing to choose.
                near, far = live if detours[live[0]] < detours[live[1]] else live[::-1]
                live = [near, far]
                if loads[near] - far_s[near] > now + self._near_s:
                    live = self._near_first(live, detours, now)
            elif len(live) > 1:
                live = policy(live, loads, rng)
                if gathers and chosen and live[0] not in chosen:
                    live = gather(live, chosen, loads, now, _GATHER_PAGES * per_page_s[live[0]])
                if detours:
                    live = self._near_first(live, detours, now)
            if live:
                best = live[0]
                chosen.add(best)
                ends, idle = loads[best], now + far_s[best]
                loads[best] = (ends if ends > idle else idle) + per_page_s[best]
            else:
                later.append(self._later(len(found), holders))
            list_digest = packed[HEAD_BYTES : HEAD_BYTES + list_bytes] if list_bytes else b""
            found.append((version, size, digest, list_digest, live))
        if None in found and (doubt := self._members.doubt()) is not None:
            # A newer catalog may name it.
            return doubt
        if now >= self.choices.due and any(found):
            # The last one that there is: gateways also ask for files of rules, which most folders lack.
            last = max(index for index, each in enumerate(found) if each)
            self.choices.note(request.names[last], found[last], holders, avoid, self._loads, now, detours)
        self._counters["lookups"] += 1
        self._counters["names looked up"] += len(found)
        table = self._members.table
        if request.table == table:
            return Located(self._epoch, table, None, found, later, shown=self._shown())
        return Located(self._epoch, table, self._members.refs(), found, later, self._private, self._shown())

    def states_changed(self) -> None:
        """Some server's state may have changed, or whose copies it has."""
        self._live_of.clear()
        self._detours.clear()

    def _detours_from(self, place: str) -> dict[int, float]:
        """What each server is charged for being away from a reader: near_s for each part of the reader's
        place that it does not share. Empty where all are equally far."""
        detours = self._detours.get(place)
        if detours is None:
            if len(self._detours) >= _PLACES_MAX:
                self._detours.clear()
            parts, servers = nearness(place, place), self._members.by_number.values()
            detours = {each.number: (parts - nearness(each.place, place)) * self._near_s for each in servers}
            detours = self._detours[place] = detours if len(set(detours.values())) > 1 else {}
        return detours

    def _near_first(self, holders: list[int], detours: dict[int, float], now: float) -> list[int]:
        """The nearest first, in the policy's order; unless it is so busy that a detour is quicker."""
        holders = sorted(holders, key=detours.__getitem__)
        backlog_s = self._loads.backlog_s
        if backlog_s(holders[0], now) > self._near_s:
            holders.sort(key=lambda number: backlog_s(number, now) + detours[number])
        return holders

    def find_live(self, holders: tuple[int, ...]) -> tuple[int, ...]:
        """Live holders among these, suspects only if there is no other; remembered until a state changes."""
        servers = [self._members.by_number[number] for number in holders]
        live = [server for server in servers if server.live]
        sure = [server for server in live if server.sure]
        self._live_of[holders] = found = tuple(server.number for server in sure or live)
        return found

    def preview(self, holders: tuple[int, ...], place: str, now: float) -> list[int]:
        """Live holders in the order in which the next lookup would name them; to ask moves nothing on."""
        live = self.find_live(holders)
        if len(live) < 2:
            return list(live)
        rng = Random()
        rng.setstate(self._rng.getstate())
        order = copy(self._policy)(live, self._loads.download, rng)
        detours = self._detours_from(place)
        return self._near_first(order, detours, now) if detours else order

    def _later(self, index: int, holders: tuple[int, ...]) -> Later:
        last = ", ".join(self._members.by_number[number].name for number in holders)
        if self._members.still_to_sync():
            return Later(index, _RETRY_S, last)
        gone = [server.name for server in self._members.by_id.values() if server.heard == DEAD]
        return Later(index, 0.0, last or ", ".join(gone))

    def _complaints(self, numbers: list[int], now: float) -> set[int]:
        """A client's complaints: excluded for it, and probed; they change no state."""
        for number in numbers:
            self._counters["complaints"] += self._health.complaint(number, now)
        return set(numbers)


#: At most one lookup in so long is kept for people: the data plane pays one comparison for all others.
SAMPLE_S: Final = 0.25
#: Holders told of one page.
_CANDIDATES_MAX: Final = 16


class _Sample(Struct, gc=False):
    at: float
    name: str
    version: int
    candidates: list[tuple[int, float]]  # server, download load when it was chosen; the chosen one first
    reason: str


class Choices:
    """The last choices of lookups, as samples for people to look at, each with its reason in words."""

    def __init__(self, policy: str) -> None:
        self._text = REASONS[policy]
        self._ring: deque[_Sample] = deque(maxlen=CHOICES_MAX)
        self.due = 0.0
        """From when on a lookup is worth noting: what the data plane compares with."""

    def note(
        self,
        name: str,
        found: Any,
        holders: Iterable[int],
        avoid: set[int] | None,
        loads: Loads,
        now: float,
        detours: dict[int, float] | None = None,
    ) -> None:
        """One name of a lookup, just answered with `found` (an element of Located.pages), best first."""
        if found is None or not found[4]:
            return
        self.due = now + SAMPLE_S
        live = found[4]
        best = live[0]
        # What it weighed when it was chosen: without the page that it was then given.
        candidates = [(best, loads.download_load_s(best, now) - loads.per_page_s[best])]
        candidates += [(number, loads.download_load_s(number, now)) for number in live[1:_CANDIDATES_MAX]]
        reason = self._reason(len(live), len(set(holders)), avoid is not None and best not in avoid)
        if detours and len(far_s := {detours[number] for number in live}) > 1:
            reason = "the nearest copy" if detours[best] == min(far_s) else "a nearer one is much busier"
        self._ring.append(_Sample(now, name, found[0], candidates, reason))

    def _reason(self, live: int, holders: int, avoiding: bool) -> str:
        if live > 1:
            return self._text.format(count=live)
        if holders == 1:
            return "the only copy"
        if avoiding:
            return "the client avoids the others"
        return f"the only live copy of {holders}"

    def recent(self, name_of: Callable[[int], str], now: float) -> list[RecentChoice]:
        """Newest first."""
        return [
            RecentChoice(
                max(0.0, now - sample.at), sample.name, sample.version, name_of(sample.candidates[0][0]),
                [(name_of(number), load if isfinite(load) else -1.0) for number, load in sample.candidates],
                sample.reason,
            )
            for sample in reversed(self._ring)
        ]  # fmt: skip
