"""The client side of a read lease: the balancer's promise to report page changes before they take effect.

While the lease lasts, an earlier lookup stays current until the balancer reports a change to one of its
names, including a name that had no page. This is how every cached lookup of an HTTP process is invalidated.
It requires a clock that keeps running during suspend, and is at most 10 % slower than the balancer's.

    hold = lease.poll(now)          # after each `answered`, and when `covers` is False; send the result
    lease.answered(answer, now)     # once for each lease request (Hold) that `poll` returned

Changes to the balancer's catalog of pages are numbered, and a lookup reply carries the last number that it
includes. A lookup is outdated if a later change to one of its names is known, whether pending or applied.
"""

from collections import OrderedDict
from collections.abc import Sequence
from itertools import takewhile
from math import inf
from typing import Final

from dws.client.lookup import Lookup
from dws.errors import BadRequest, DwsError, NotAllowed
from dws.protocol.changed_folders import ChangedFolders
from dws.protocol.limits import LEASE_MAX_S
from dws.protocol.messages import Error, Held, Hold, Mark

#: A later reply could only grant a lease that has already expired.
HOLD_TIMEOUT_S: Final = LEASE_MAX_S
#: The fraction of a lease that is used. The rest is a margin for clock drift.
_USED_SHARE: Final = 0.9
#: The lease is released after this long without a read. Each change that waits for it shortens that time.
IDLE_S: Final = 10.0
_IDLE_PER_CHANGE_S: Final = 1.0
#: Lookups that the host's catalog could answer earn the lease this much time each, up to a limit. A change
#: uses up much more, because its writer waits for the holder, and the lease is taken once it can pay for one.
_LOOKUP_EARNS_S: Final = 0.1
_CHANGE_COSTS_S: Final = 1.6
_EARNED_MAX_S: Final = 4.0
#: A burst of lookups that follows a pause starts with credit, so that it takes the lease at its fourth.
_PAUSE_S: Final = 0.25
_HEAD_START_S: Final = 1.29
#: The retry backoff after a failure, and after a permanent refusal.
_RETRY_S: Final = 0.5
_REFUSED_RETRY_S: Final = 60.0
#: The maximum number of changed pages that are tracked. The oldest are evicted first.
NAMES_MAX: Final = 10_000


class Lease:
    """A record of the page changes that the balancer has reported, which is complete for a set time.

    `holder` identifies this process to the balancer: 16 random bytes, new at each start. With `only_config`,
    the lease covers only the cluster's buckets, access keys and domains.
    """

    def __init__(self, holder: bytes, only_config: bool = False) -> None:
        self._holder = holder
        self._only_config = only_config
        self._serial = 0
        self.heard: Mark | None = None
        self._changed: OrderedDict[str, int] = OrderedDict()
        """Maps a page to the balancer's number for its last change. Older lookup replies are not cached."""
        self._folders = ChangedFolders(0)
        """The changes whose names were not reported, or were evicted."""
        self.until = -inf
        self._read_at = -inf
        self._earned_until = self._looked_up_at = -inf
        self._is_earned = False
        self._counted: Mark | None = None
        self._retry_at = -inf
        self._sent_at: float | None = None
        """When the pending request to renew or end the cache's lease was sent, or None if none is pending."""
        self._is_wanted = False
        """True if the last request to the balancer asked for a cache lease, False if it gave the lease up."""

    def covers(self, lookups: Sequence[Lookup], now: float) -> bool:
        """Return True if the balancer would still give the same page versions for these earlier lookups."""
        self._read_at = now
        return self.proves(lookups, now)

    def proves(self, lookups: Sequence[Lookup], now: float) -> bool:
        """Return the result of `covers`, without asking for the lease to be kept."""
        heard = self.heard
        if now >= self.until or heard is None:
            return False
        for lookup in lookups:
            shown = lookup.shown
            if shown is heard:
                continue
            if shown is None or shown.start != heard.start or shown.states != heard.states:
                return False
            if shown.decision < heard.decision:
                for name in lookup.names:
                    if shown.decision < max(self._changed.get(name, 0), self._folders.last_change(name)):
                        return False
            # No change up to `heard` concerns this lookup, so the next check can start from there.
            lookup.shown = heard
        return True

    def count_lookup(self, now: float) -> None:
        """Note a lookup that a lease may save. The lease is kept while these far outnumber changes."""
        if now > max(self._earned_until, self._looked_up_at + _PAUSE_S):
            # The changes during the pause say nothing about those that will accompany this burst.
            self._earned_until, self._is_earned, self._counted = now + _HEAD_START_S, False, None
        earned_s = min(max(0.0, self._earned_until - now) + _LOOKUP_EARNS_S, _EARNED_MAX_S)
        self._is_earned = earned_s >= _CHANGE_COSTS_S or (self._is_earned and now < self._earned_until)
        self._earned_until, self._looked_up_at = now + earned_s, now

    def count_changes(self, mark: Mark) -> None:
        """Note a state that the balancer has reached."""
        if self._counted is None or self._counted.start != mark.start:
            self._counted = mark
        elif (changes := mark.decision - self._counted.decision) > 0:
            self._earned_until -= changes * _CHANGE_COSTS_S
            self._counted = mark

    def changed_after(self, decision: int) -> set[str]:
        """Return the pages that are known by name to have changed after a decision. There may be others."""
        return set(takewhile(lambda name: self._changed[name] > decision, reversed(self._changed)))

    def poll(self, now: float) -> Hold | None:
        """Return the cache lease request to send now, if any. It unblocks writes that await this cache."""
        if self._sent_at is not None or now < self._retry_at:
            return None
        is_needed = now < self._read_at + IDLE_S or (self._is_earned and now < self._earned_until)
        hold = self._hold(LEASE_MAX_S) if is_needed else self.release()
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
            if now < self.until and not self._only_config and self.heard != answer.told:
                self._read_at -= _IDLE_PER_CHANGE_S
            self._apply_invalidations(answer)
            self.count_changes(answer.told)
            self.until = sent_at + answer.lease_s * _USED_SHARE if self._is_wanted else -inf
        elif isinstance(answer, Error | DwsError) and answer.code in (BadRequest.code, NotAllowed.code):
            # The balancer has leases disabled, or denies them to this key.
            self._retry_at = now + _REFUSED_RETRY_S
        else:
            self._retry_at = sent_at + _RETRY_S

    def _hold(self, lease_s: float) -> Hold:
        self._serial += 1
        self._is_wanted = lease_s > 0
        return Hold(self._holder, self._serial, self.heard, lease_s, self._only_config)

    def _apply_invalidations(self, held: Held) -> None:
        if held.told != self.heard:
            self.heard = held.told
        if held.names is None:
            if held.folders is None:
                self._changed.clear()
                self._folders = ChangedFolders(held.told.decision)
            else:
                self._folders.note(held.folders, held.told.decision)
            return
        for name in held.names:
            self._changed[name] = held.told.decision
            self._changed.move_to_end(name)
        while len(self._changed) > NAMES_MAX:
            name, decision = self._changed.popitem(last=False)
            self._folders.note((name,), decision)
