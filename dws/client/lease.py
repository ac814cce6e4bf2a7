"""The client side of a read lease: the balancer's promise to report page changes before they take effect.

While the lease lasts, cached locations are current, and so is the cached fact that a page does not exist.
This requires a clock that keeps running during suspend, and is at most 10 % slower than the balancer's.

    hold = lease.poll(now)          # after each `answered`, and when `find` returns None; send the result
    lease.answered(answer, now)     # once for each lease request (Hold) that `poll` returned
    lease.learn(names, located, now)

Changes to the balancer's catalog of pages are numbered, and a lookup reply carries the last number that it
includes. A page is not cached if a later change to it is known, whether pending or already applied.
"""

from collections import OrderedDict
from collections.abc import Collection, Sequence
from math import inf
from typing import Final

from dws.client.locations import Locations, PageLocation
from dws.errors import BadRequest, DwsError, NotAllowed
from dws.limits import LEASE_MAX_S
from dws.messages import Error, Held, Hold, Located, Mark

#: A later reply could only grant a lease that has already expired.
HOLD_TIMEOUT_S: Final = LEASE_MAX_S
#: The fraction of a lease that is used. The rest is a margin for clock drift.
_USED_SHARE: Final = 0.9
#: The lease is released after this long without a read.
IDLE_S: Final = 10.0
#: How long a location is cached. Replicas move, and hot pages gain replicas, without any invalidation.
LOCATION_S: Final = 5.0
#: The retry backoff after a failure, and after a permanent refusal.
_RETRY_S: Final = 0.5
_REFUSED_RETRY_S: Final = 60.0
#: The maximum number of missing pages, and of changed pages, that are tracked. The oldest are evicted first.
NAMES_MAX: Final = 10_000


class Lease:
    """A cache of page locations that the balancer keeps current, by sending invalidations, for a set time.

    `holder` identifies this process to the balancer: 16 random bytes, new at each start.
    """

    def __init__(self, holder: bytes) -> None:
        self.locations = Locations(LOCATION_S)
        self._holder = holder
        self._serial = 0
        self._absent: OrderedDict[str, None] = OrderedDict()
        self._heard: Mark | None = None
        self._changed: OrderedDict[str, int] = OrderedDict()
        """Maps a page to the balancer's number for its last change. Older lookup replies are not cached."""
        self._others_changed = 0
        """A lookup reply older than this change number is not cached, for pages with no recorded change."""
        self.until = -inf
        self._read_at = -inf
        self._retry_at = -inf
        self._sent_at: float | None = None
        """When the pending request to renew or end the cache's lease was sent, or None if none is pending."""
        self._is_wanted = False
        """True if the last request to the balancer asked for a cache lease, False if it gave the lease up."""

    def find(self, names: Sequence[str], now: float) -> list[PageLocation | None] | None:
        """Return the cached location of each page (None if missing), or None if a lookup is needed."""
        self._read_at = now
        if now >= self.until:
            return None
        pages: list[PageLocation | None] = []
        for name in names:
            if name in self._absent:
                pages.append(None)
            elif found := self.locations.find((name,), now):
                pages += found
            else:
                return None
        return pages

    def learn(self, names: Sequence[str], located: Located, now: float) -> None:
        """Cache the pages of a lookup reply, unless they are outdated. The reply may be arbitrarily late."""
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
        self.locations.forget(names)
        for name in names:
            self._absent.pop(name, None)

    def poll(self, now: float) -> Hold | None:
        """Return the cache lease request to send now, if any. It unblocks writes that await this cache."""
        if self._sent_at is not None or now < self._retry_at:
            return None
        hold = self._hold(LEASE_MAX_S) if now < self._read_at + IDLE_S else self.release()
        if hold is not None:
            self._sent_at = now
        return hold

    def release(self) -> Hold | None:
        """End the cache's lease. Return a request, if needed, so that writes stop waiting for this cache."""
        self.until = self._read_at = -inf
        return self._hold(0.0) if self._is_wanted else None

    def answered(self, answer: object, now: float) -> None:
        """Process the balancer's response to a cache lease request: a reply, an error, or None on timeout."""
        sent_at, self._sent_at = self._sent_at, None
        assert sent_at is not None, "no lease request is in flight"
        if isinstance(answer, Held):
            self._apply_invalidations(answer)
            self.until = sent_at + answer.lease_s * _USED_SHARE if self._is_wanted else -inf
        elif isinstance(answer, Error | DwsError) and answer.code in (BadRequest.code, NotAllowed.code):
            # The balancer is too old for leases, has them disabled, or denies them to this key.
            self._retry_at = now + _REFUSED_RETRY_S
        else:
            self._retry_at = sent_at + _RETRY_S

    def _hold(self, lease_s: float) -> Hold:
        self._serial += 1
        self._is_wanted = lease_s > 0
        return Hold(self._holder, self._serial, self._heard, lease_s)

    def _apply_invalidations(self, held: Held) -> None:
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
