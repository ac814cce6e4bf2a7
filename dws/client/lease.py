"""A lease, as its holder sees it: what is remembered of pages is what is visible, while it runs.

What it promises: all that one `find` gives, absent pages too, is visible at its `now`.
What it needs: a clock that goes on while the machine sleeps, and is at most a tenth slower than the
balancer's. What must not live here: sockets, and who waits for whom (dws/balancer/leases.py).

    hold = lease.poll(now)          after each `answered`, and when `find` gave None; to be sent
    lease.answered(answer, now)     once for each of those
    lease.learn(names, located, now)

A lookup's answer says which decision was the last to be shown. It is remembered unless a later one is known
to change the page: whether that one is yet to be shown, or the answer was overtaken.
"""

from collections import OrderedDict
from collections.abc import Collection, Sequence
from math import inf
from typing import Final

from dws.client.locations import Found, Locations
from dws.errors import BadRequest, DwsError, NotAllowed
from dws.limits import LEASE_MAX_S
from dws.messages import Error, Held, Hold, Located, Mark

#: A later answer brings a lease that is over.
HOLD_TIMEOUT_S: Final = LEASE_MAX_S
#: The part of a lease that is used; the rest is for clocks that differ.
_USED_SHARE: Final = 0.9
#: Without a reader for so long the lease is given back.
IDLE_S: Final = 10.0
#: Copies move, and hot pages get more, without a decision: so long a location is used.
LOCATION_S: Final = 5.0
#: Until it asks again after a failure, and after a refusal that will last.
_AGAIN_S: Final = 0.5
_REFUSED_S: Final = 60.0
#: Of absent pages, and of changed ones; the oldest go first.
NAMES_MAX: Final = 10_000


class Lease:
    """holder: 16 random bytes, new with each life of a process."""

    def __init__(self, holder: bytes) -> None:
        self.locations = Locations(LOCATION_S)
        self._holder = holder
        self._serial = 0
        self._absent: OrderedDict[str, None] = OrderedDict()
        self._heard: Mark | None = None
        self._changed: OrderedDict[str, int] = OrderedDict()
        """Name → the decision from which on a lookup of it is up to date; in that order."""
        self._others_changed = 0
        """The same of all other names."""
        self.until = -inf
        self._read_at = -inf
        self._ask_at = -inf
        self._asked_at: float | None = None
        """Of the Hold that is on its way."""
        self._is_wanted = False
        """Whether the last Hold asked for a lease."""

    # -- pages ---------------------------------------------------------------------------------

    def find(self, names: Sequence[str], now: float) -> list[Found | None] | None:
        """As Located.pages, for a read that began by now. None: the balancer is to be asked for all."""
        self._read_at = now
        if now >= self.until:
            return None
        pages: list[Found | None] = []
        for name in names:
            if name in self._absent:
                pages.append(None)
            elif found := self.locations.find((name,), now):
                pages += found
            else:
                return None
        return pages

    def learn(self, names: Sequence[str], located: Located, now: float) -> None:
        """A lookup's answer, however late it comes."""
        shown, heard = located.shown, self._heard
        if shown is None or heard is None or (shown.start, shown.states) != (heard.start, heard.states):
            return
        for name, page in zip(names, located.pages, strict=True):
            if shown.decision < self._changed.get(name, self._others_changed):
                continue
            if page is None:
                self._absent[name] = None
            else:
                self.locations.learn((name,), (page,), self.locations.begin(now))
        while len(self._absent) > NAMES_MAX:
            self._absent.popitem(last=False)

    def forget(self, names: Collection[str]) -> None:
        """The next reader of these pages asks."""
        self.locations.forget(names)
        for name in names:
            self._absent.pop(name, None)

    # -- the lease -----------------------------------------------------------------------------

    def poll(self, now: float) -> Hold | None:
        """What is to be sent now. It confirms what was heard, so writers wait for it."""
        if self._asked_at is not None or now < self._ask_at:
            return None
        hold = self._hold(LEASE_MAX_S) if now < self._read_at + IDLE_S else self.release()
        if hold is not None:
            self._asked_at = now
        return hold

    def release(self) -> Hold | None:
        """End the lease now. Returns what tells the balancer that it need not wait."""
        self.until = self._read_at = -inf
        return self._hold(0.0) if self._is_wanted else None

    def answered(self, answer: object, now: float) -> None:
        """What came of the last `poll`: a message, an error, or None."""
        asked_at, self._asked_at = self._asked_at, None
        assert asked_at is not None, "nothing was asked"
        if isinstance(answer, Held):
            self._hear(answer)
            self.until = asked_at + answer.lease_s * _USED_SHARE if self._is_wanted else -inf
        elif isinstance(answer, Error | DwsError) and answer.code in (BadRequest.code, NotAllowed.code):
            # A balancer of an earlier release, one that gives no leases, or none for this key.
            self._ask_at = now + _REFUSED_S
        else:
            self._ask_at = asked_at + _AGAIN_S

    def _hold(self, lease_s: float) -> Hold:
        self._serial += 1
        self._is_wanted = lease_s > 0
        return Hold(self._holder, self._serial, self._heard, lease_s)

    def _hear(self, held: Held) -> None:
        self._heard = held.told
        if held.names is None:
            self.locations.clear()
            self._absent.clear()
            self._changed.clear()
            self._others_changed = held.told.decision
            return
        self.forget(held.names)
        for name in held.names:
            self._changed[name] = held.told.decision
            self._changed.move_to_end(name)
        while len(self._changed) > NAMES_MAX:
            _, self._others_changed = self._changed.popitem(last=False)
