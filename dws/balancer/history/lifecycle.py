"""Applies the buckets' lifecycle rules, by walking over the pages that each rule covers.

One step of one walk is made per tick. A rule takes the same steps as an S3 client would, so what it removes
stays in the bucket's history, and it cannot delete a locked version. The S3 gateway applies `abort_s`.

The age of a version is the time since it became current. If that is unknown, the first walk starts its age.
A page is examined and removed in one tick, and never while a write to it or to its tags is pending.
"""

from collections.abc import Collection, Iterator
from itertools import chain, islice
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.access.exposure import guarded_prefix
from dws.balancer.core.clock import Clock
from dws.balancer.history.background import NAMES_PER_STEP, BackgroundWriter
from dws.balancer.history.guards import GUARDS_PER_STEP, Write, is_needed
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.entries import kept_key
from dws.balancer.metadata.version_listing import names_from, order_names, revisions_of
from dws.protocol.effects import Effects
from dws.protocol.messages import Action, Revision, Step
from dws.protocol.namespace import RELEASES, kind_of
from dws.tenancy.lifecycle import Candidate, age_start, covers, current_due_at, expiry_of, noncurrent_due_at
from dws.tenancy.records import LifecycleRule

#: A walk is repeated after this share of the rule's shortest age, within the two limits that follow.
_PAUSE_SHARE: Final = 1 / 24
_PAUSE_MIN_S: Final = 1.0
_PAUSE_MAX_S: Final = 3_600.0
#: The pause for a rule that waits for no age: its date has passed, or it only limits the number of versions.
_NO_AGE_PAUSE_S: Final = 60.0


class _Walk(Struct):
    """The progress of one rule. It continues after the page `after`, at the monotonic time `due`."""

    after: str = ""
    due: float = -inf


class Lifecycle:
    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._walks: dict[tuple[str, LifecycleRule], _Walk] = {}
        self._config_checksum = 0
        self._due = inf

    def tick(self, writes: Collection[Write], now: float) -> Effects:
        """Make one step of a walk. `writes` are the clients' writes that are not visible yet."""
        self._follow_settings()
        if now < self._due or not self._writer.is_ready or not order_names(self._catalog):
            return []
        (bucket, rule), walk = min(self._walks.items(), key=lambda item: item[1].due)
        names = names_from(self._catalog, f"/{bucket}/{rule.prefix}", walk.after, NAMES_PER_STEP)
        if rule.expire_s and (noticed := self._start_ages(names, now)):
            return self._writer.amend(noticed)
        steps = self._advance(names, rule, walk, writes, now)
        self._due = min(each.due for each in self._walks.values())
        return self._writer.submit([], steps, [], now)

    def _follow_settings(self) -> None:
        tenants = self._catalog.tenants
        if tenants.checksum == self._config_checksum:
            return
        self._config_checksum = tenants.checksum
        self._walks = {
            (bucket, rule): self._walks.get((bucket, rule)) or _Walk()
            for bucket, policy in tenants.tracked.items()
            for rule in policy.lifecycle
            if rule.expires_anything
        }
        self._due = min((walk.due for walk in self._walks.values()), default=inf)

    def _start_ages(self, names: list[str], now: float) -> dict[str, list[Revision]]:
        """Return new revisions for some of the current versions whose age is unknown."""
        _, latest = self._clock.bounds(now)
        noticed: dict[str, list[Revision]] = {}
        for name in filter(self._writer.is_free, names):
            newest = next(revisions_of(self._catalog, name))
            if newest.is_current and not (newest.since or newest.noticed_at or kind_of(name) in RELEASES):
                noticed[name] = [replace(newest, noticed_at=latest)]
                if len(noticed) == self._writer.pages_max:
                    break
        return noticed

    def _advance(
        self, names: list[str], rule: LifecycleRule, walk: _Walk, writes: Collection[Write], now: float
    ) -> list[Step]:
        """Examine a rule's next pages, and return the steps that are due for them."""
        earliest, _ = self._clock.bounds(now)
        limit, guards, walk.due = self._writer.pages_max, 0, now
        steps: list[Step] = []
        for name in names:
            guards += bool(guarded_prefix(name))
            if guards > GUARDS_PER_STEP:
                return steps
            if self._writer.is_free(name):
                steps += islice(self._due_steps(name, rule, writes, earliest), limit - len(steps))
            if len(steps) == limit:
                return steps  # this page may have more, so the walk continues with it
            walk.after = name
        if len(names) < NAMES_PER_STEP:
            walk.after, walk.due = "", now + _pause_s(rule, earliest)
        return steps

    def _due_steps(
        self, name: str, rule: LifecycleRule, writes: Collection[Write], at: float
    ) -> Iterator[Step]:
        listed = (each for each in revisions_of(self._catalog, name) if each.is_listed)
        latest = next(listed, None)
        if latest is None:
            return
        has_expired = latest.is_current and self._has_expired(name, latest, rule, at)
        if has_expired and not (guarded_prefix(name) and is_needed(name, self._catalog, writes)):
            yield Step(Action.REMOVE, name)
            return
        if (second := next(listed, None)) is not None:
            if rule.expires_noncurrent:
                yield from self._noncurrent_steps(name, chain([second], listed), rule, at)
        elif latest.is_marker and self._covers(rule, name, latest):
            if rule.expire_markers or 0 < rule.expire_s <= at - latest.since:
                yield Step(Action.DELETE, name, latest.version)

    def _has_expired(self, name: str, current: Revision, rule: LifecycleRule, at: float) -> bool:
        since = age_start(current, at)
        # Most pages are too young, and their catalog entries need not be unpacked.
        is_due = current_due_at(rule, since) <= at
        return is_due and expiry_of([rule], self._candidate(name, current), since) is not None

    def _noncurrent_steps(
        self, name: str, newest_first: Iterator[Revision], rule: LifecycleRule, at: float
    ) -> Iterator[Step]:
        newer_count = 0
        for revision in (each for each in newest_first if self._covers(rule, name, each)):
            is_locked = revision.lock is not None and revision.lock.protects(at)
            if noncurrent_due_at(rule, revision, newer_count) <= at and not is_locked:
                yield Step(Action.DELETE, name, revision.version)
            newer_count += not revision.is_marker

    def _covers(self, rule: LifecycleRule, name: str, revision: Revision) -> bool:
        """Return True if a revision passes the rule's filter. A delete marker has neither tags nor a size."""
        if not rule.has_filter:
            return True
        return not revision.is_marker and covers(rule, self._candidate(name, revision))

    def _candidate(self, name: str, revision: Revision) -> Candidate:
        entry = self._catalog.pages[name if revision.is_current else kept_key(name, revision.version)]
        return Candidate(name, entry.size, entry.packed_extra)


def _pause_s(rule: LifecycleRule, at: float) -> float:
    pauses_s = [age_s * _PAUSE_SHARE for age_s in (rule.expire_s, rule.noncurrent_s) if age_s]
    if rule.expire_at:
        pauses_s.append(rule.expire_at - at if rule.expire_at > at else _NO_AGE_PAUSE_S)
    if rule.keep_noncurrent and not rule.noncurrent_s:
        pauses_s.append(_NO_AGE_PAUSE_S)
    return max(_PAUSE_MIN_S, min([*pauses_s, _PAUSE_MAX_S]))
