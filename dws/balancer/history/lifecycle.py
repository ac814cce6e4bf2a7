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

from dws.access.guard_files import guarded_prefix
from dws.balancer.core.clock import Clock
from dws.balancer.history.background import (
    GUARDS_PER_STEP,
    NAMES_PER_STEP,
    BackgroundWriter,
    Write,
    is_guard_needed,
)
from dws.catalog.catalog import Catalog
from dws.catalog.entries import Entry
from dws.catalog.history_index import rank_of
from dws.catalog.layout import LISTED
from dws.catalog.listing import entries_of, names_from
from dws.protocol.effects import Effects
from dws.protocol.messages import Action, Revision, Step
from dws.protocol.names import RELEASES, kind_of
from dws.tenancy.history import Candidate, age_start, covers, current_due_at, expiry_of, noncurrent_due_at
from dws.tenancy.records import LifecycleRule

#: A walk is repeated after this share of the rule's shortest age, within the two limits that follow.
_PAUSE_SHARE: Final = 1 / 24
_PAUSE_MIN_S: Final = 1.0
_PAUSE_MAX_S: Final = 3_600.0
#: The pause for a rule that waits for no age: its date has passed, or it only limits the number of versions.
_NO_AGE_PAUSE_S: Final = 60.0


class _Walk(Struct):
    """The progress of one rule. It continues after the page `after`, at the monotonic time `due`.

    `within` has the next page and the last revision examined, if that page takes several steps. `newest`
    has the noncurrent versions up to that revision which the rule keeps because they are the newest.
    """

    after: str = ""
    due: float = -inf
    within: tuple[str, Revision] | None = None
    newest: list[Entry] = []


class Lifecycle:
    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._walks: dict[tuple[str, LifecycleRule], _Walk] = {}
        self._config_checksum = 0
        self._due = inf
        self._examined = 0
        """The noncurrent versions that the current step has examined."""

    def tick(self, writes: Collection[Write], now: float) -> Effects:
        """Make one step of a walk. `writes` are the clients' writes that are not visible yet."""
        self._follow_settings()
        if now < self._due or not self._writer.is_ready:
            return []
        (bucket, rule), walk = min(self._walks.items(), key=lambda item: item[1].due)
        remaining = names_from(self._catalog, f"/{bucket}/{rule.prefix}", walk.after, LISTED)
        names = list(islice(self._catalog.paced(remaining), NAMES_PER_STEP))
        if rule.expire_s and (noticed := self._start_ages(names, now)):
            return self._writer.amend(noticed)
        earliest, _ = self._clock.bounds(now)
        steps, walk.due = self._advance(names, rule, walk, writes, earliest), now
        if not names or (walk.after == names[-1] and not any(remaining)):
            walk.after, walk.due = "", now + _pause_s(rule, earliest)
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
            current = entry.revision if (entry := self._catalog.current.get(name)) else None
            if current and not (current.since or current.noticed_at or kind_of(name) in RELEASES):
                noticed[name] = [replace(current, noticed_at=latest)]
                if len(noticed) == self._writer.pages_max:
                    break
        return noticed

    def _advance(
        self, names: list[str], rule: LifecycleRule, walk: _Walk, writes: Collection[Write], at: float
    ) -> list[Step]:
        """Examine a rule's next pages, and return the steps that are due for them."""
        limit, guards, self._examined = self._writer.pages_max, 0, 0
        steps: list[Step] = []
        for name in self._catalog.paced(names):
            guards += bool(guarded_prefix(name))
            if guards > GUARDS_PER_STEP or self._examined >= NAMES_PER_STEP:
                break
            after = walk.within[1] if walk.within and walk.within[0] == name else None
            walk.within = None
            if self._writer.is_free(name):
                for step in islice(self._due_steps(name, after, rule, walk, writes, at), limit - len(steps)):
                    self._catalog.warm([(name, step.version)])
                    steps.append(step)
            if len(steps) == limit or walk.within:
                break  # this page may have more, so the walk continues with it
            walk.after = name
        return steps

    def _due_steps(
        self, name: str, after: Revision | None, rule: LifecycleRule, walk: _Walk, writes: Collection[Write],
        at: float,
    ) -> Iterator[Step]:  # fmt: skip
        listed = entries_of(self._catalog, name, LISTED)
        latest = next(listed)
        has_expired = latest.revision.is_current and _has_expired(name, latest, rule, at)
        if has_expired and not (guarded_prefix(name) and is_guard_needed(name, self._catalog, writes)):
            yield Step(Action.REMOVE, name)
        elif (second := next(listed, None)) is not None:
            if rule.expires_noncurrent:
                older = self._resume(name, second, listed, after, walk)
                yield from self._noncurrent_steps(name, older, rule, walk, at)
        elif latest.revision.is_marker and _covers(rule, name, latest):
            if rule.expire_markers or 0 < rule.expire_s <= at - latest.revision.since:
                yield Step(Action.DELETE, name, latest.version)

    def _resume(
        self, name: str, first: Entry, others: Iterator[Entry], after: Revision | None, walk: _Walk
    ) -> Iterator[Entry]:
        """Return a page's noncurrent entries that follow `after`. They are among `first` and `others`."""
        history, first_rank = self._catalog.history, rank_of(first.revision)
        if after is None or first_rank > rank_of(after):
            walk.newest = []
            return chain([first], others)
        # A client may have deleted, restored or retagged some since the last step. Older ones replace them.
        unchanged = (it for it in walk.newest if history.get(name, it.version) == it)
        walk.newest = [it for it in unchanged if rank_of(it.revision) >= first_rank]
        return history.newest_first(name, LISTED, after)

    def _noncurrent_steps(
        self, name: str, older: Iterator[Entry], rule: LifecycleRule, walk: _Walk, at: float
    ) -> Iterator[Step]:
        for entry in islice(self._catalog.paced(older), NAMES_PER_STEP):
            revision = entry.revision
            walk.within, self._examined = (name, revision), self._examined + 1
            if not _covers(rule, name, entry):
                continue
            is_locked = revision.lock is not None and revision.lock.protects(at)
            if noncurrent_due_at(rule, revision, len(walk.newest)) <= at and not is_locked:
                yield Step(Action.DELETE, name, entry.version)
            if len(walk.newest) < rule.keep_noncurrent and not revision.is_marker:
                walk.newest.append(entry)
        if not any(older):
            walk.within, walk.newest = None, []


def _has_expired(name: str, current: Entry, rule: LifecycleRule, at: float) -> bool:
    since = age_start(current.revision, at)
    # Most pages are too young, and their tags need not be unpacked.
    is_due = current_due_at(rule, since) <= at
    return (
        is_due and expiry_of([rule], Candidate(name, current.size, current.packed_extra), since) is not None
    )


def _covers(rule: LifecycleRule, name: str, entry: Entry) -> bool:
    """Return True if an entry passes the rule's filter. A delete marker has neither tags nor a size."""
    if not rule.has_filter:
        return True
    return not entry.revision.is_marker and covers(rule, Candidate(name, entry.size, entry.packed_extra))


def _pause_s(rule: LifecycleRule, at: float) -> float:
    pauses_s = [age_s * _PAUSE_SHARE for age_s in (rule.expire_s, rule.noncurrent_s) if age_s]
    if rule.expire_at:
        pauses_s.append(rule.expire_at - at if rule.expire_at > at else _NO_AGE_PAUSE_S)
    if rule.keep_noncurrent and not rule.noncurrent_s:
        pauses_s.append(_NO_AGE_PAUSE_S)
    return max(_PAUSE_MIN_S, min([*pauses_s, _PAUSE_MAX_S]))
