"""Pages suspected of corruption: check them repeatedly, and quarantine them if the damage is confirmed.

A page is quarantined after two consecutive checks, AGAIN_S apart, find it corrupt. Quarantining removes the
page's record, so the balancer sees a change and replicates the page again. The damaged content is kept,
because it may be the last copy.

A read error says nothing about the content. After _UNREAD_MAX of them in a row, the page is quarantined only
if another server verifies its own copy. Until then the page stays in the store, and is checked with backoff.
If the errors last while the disk works otherwise, a large page is quarantined all the same, so that the
catalog reports its loss and it can be stored again. That only renames its file, which is never evicted.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from msgspec import Struct

from dws.errors import DwsError
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Locate, Record, Verified, Verify
from dws.protocol.names import format_version
from dws.stores.interface import (
    NOT_THERE,
    UNPROVEN,
    UNREADABLE,
    WRONG,
    Damaged,
    OpResult,
    PageStore,
    Part,
    SetAside,
    TakeBack,
)
from dws.webserver.assembling import located_in, look_up
from dws.webserver.events import AskPeer, Write
from dws.webserver.readback import Job, Key, Pieces, parts_of

#: The maximum number of suspect pages. Further reports are ignored; a reader or the scrubber will repeat
#: them.
SUSPECTS_MAX: Final = 1000
AGAIN_S: Final = 0.5
_UNREAD_MAX: Final = 5
#: After this many read errors, which take four minutes, checks become rare. A bad sector can stall a disk.
_UNREAD_LASTING: Final = 20
_LASTING_AGAIN_S: Final = 600.0
#: The number of pages about which other servers are asked at once. They must also verify for the balancer.
_ASKING_MAX: Final = 4
#: The time limit for another server's check: a fixed time, plus that of reading the page at a low rate.
_VERIFY_S: Final = 5.0
_VERIFY_BYTES_S: Final = 4 * MIB
#: The least age that a server reports if it has never found damage.
_LONG_AGO_S: Final = 86_400.0
#: The retry delay after a page could not be quarantined because the disk is full.
_FULL_S: Final = 60.0
#: The pause between two passes through the quarantine doubles within these limits.
_PASS_FIRST_S: Final = 2.0
_PASS_MAX_S: Final = 86_400.0

LOOKING, RESTING, QUEUED, ASKING, GOING = "looking", "resting", "queued", "asking", "going"

#: (state, event) → next state. None means that the page is no longer a suspect.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (LOOKING, "right"): None,
    (LOOKING, "not held"): None,
    (LOOKING, "in doubt"): RESTING,
    (LOOKING, "certain"): GOING,
    (LOOKING, "unreadable"): QUEUED,
    (QUEUED, "asked"): ASKING,
    (ASKING, "answered"): GOING,
    (RESTING, "rested"): LOOKING,
    (GOING, "settled"): None,
    (GOING, "kept"): RESTING,
}


class SuspectCheck(Struct, frozen=True):
    """The key of a verification job that rereads one page that is suspected to be corrupt."""

    key: Key


class OtherCopy(Purpose, frozen=True):
    """The I/O label for finding another server with an unreadable page, and for having it verify its copy."""

    key: Key


class PageSetAside(Purpose, frozen=True):
    """The I/O label for moving a damaged page to quarantine."""

    key: Key
    reason: str


class TakingBack(Purpose, frozen=True):
    """The I/O label for a step of a pass through the quarantine, and for its lookup of `pages` pages."""

    pages: int = 0


class _Suspect(Struct):
    parts: list[tuple[Part, int]]  # the parts to check, each with its cost
    why: str
    state: str = LOOKING
    wrong: int = 0  # consecutive checks that found corruption
    unread: int = 0
    again_at: float = 0.0
    size_bytes: int = 0


class SuspectPages:
    def __init__(self, store: PageStore, counters: Counter[str], leader: Callable[[], int]) -> None:
        self.set_aside = 0
        """The number of pages quarantined since the process started."""
        self.is_disk_readable = True
        """Whether the last probe of the disk could read it."""
        self._set_aside_at = -_LONG_AGO_S
        self._store = store
        self._counters = counters
        self._leader = leader
        self._all: dict[Key, _Suspect] = {}

    def __len__(self) -> int:
        return len(self._all)

    def set_aside_age_s(self, now: float) -> float:
        """Return the time since a damaged page was last quarantined, or 0 if no page was quarantined."""
        return max(0.0, now - self._set_aside_at) if self.set_aside else 0.0

    def unreadable(self) -> list[Key]:
        """Return the pages that stay in the store although they have failed many reads in a row."""
        return [key for key, each in self._all.items() if each.unread >= _UNREAD_MAX]

    def doubt(
        self, key: Key, why: str, part: Part | None = None, verdict: int = 0, now: float = 0.0
    ) -> Effects:
        """Schedule a corruption check of a page. If the suspicion comes from a failed check, pass the failed
        range (`part`) and its result code (`verdict`): that counts as the first check of that range."""
        if key in self._all or verdict == NOT_THERE:
            return []
        if (record := self._store.record(*key)) is None:
            return []
        if len(self._all) >= SUSPECTS_MAX:
            self._counters["doubts passed over"] += 1
            # Pages that stay unreadable must not keep the others from being repaired.
            kept = (k for k, it in self._all.items() if it.state == RESTING and it.unread > _UNREAD_LASTING)
            if (oldest := next(kept, None)) is None:
                return []
            del self._all[oldest]
        self._counters["doubts"] += 1
        parts = list(parts_of(record, 1, doubted=True)) if part is None else _singly(part)
        suspect = self._all[key] = _Suspect(parts, why, size_bytes=record.size)
        if verdict:
            self._needs_recheck(suspect, verdict, now)
        return [Log("warning", f"checking {_title(key)} for corruption: {why}")]

    def due(self, now: float) -> list[Job]:
        """Return the verification jobs that are due."""
        jobs = []
        for key, suspect in self._all.items():
            if suspect.state == RESTING and suspect.again_at <= now:
                self._step(key, suspect, "rested")
            if suspect.state == LOOKING and suspect.again_at <= now:
                suspect.again_at = inf
                jobs.append(Job(SuspectCheck(key), Pieces(suspect.parts)))
        return jobs

    def wake_at(self) -> float | None:
        waiting = [each.again_at for each in self._all.values() if each.state in (LOOKING, RESTING)]
        return min(waiting, default=None)

    def checked(self, job: Job, now: float) -> Effects:
        """Handle a suspect page's verification result: mark it as intact, recheck it, or quarantine it."""
        key = job.tag.key
        suspect = self._all[key]
        verdict, chunk = job.faults.get(key, (0, 0))
        if verdict == NOT_THERE:
            self._step(key, suspect, "not held")
            return []
        if not verdict:
            # The earlier read error was temporary, or the report was wrong.
            self._counters["doubts without reason"] += 1
            self._step(key, suspect, "right")
            return [Log("info", f"{_title(key)} passed the corruption check")]
        suspect.parts = [each for each in suspect.parts if each[0].chunk == chunk]
        if self._needs_recheck(suspect, verdict, now):
            return []
        return self._ask() if suspect.state == QUEUED else [self._set_aside(key, "does not match its digest")]

    def _set_aside(self, key: Key, what: str, *, even_if_unreadable: bool = False) -> Write:
        suspect = self._all[key]
        chunk = suspect.parts[0][0].chunk
        reason = f"chunk {chunk} {what}; {suspect.why}"
        op = SetAside([Damaged(*key, chunk, reason, even_if_unreadable)])
        return Write("drop", op, PageSetAside(key, reason), 0)

    def _ask(self) -> Effects:
        """Look up the other copies of the next unreadable page, unless too many such questions are open."""
        states = [each.state for each in self._all.values()]
        if QUEUED not in states or states.count(ASKING) >= _ASKING_MAX:
            return []
        key, suspect = list(self._all.items())[states.index(QUEUED)]
        self._step(key, suspect, "asked")
        locate = Locate([key[0]], versions=[key[1]])
        return [look_up(locate, OtherCopy(key), self._leader())]

    def located(self, tag: OtherCopy, reply: Any) -> Effects:
        """Ask one of the servers in the balancer's reply (None after a timeout) to verify its copy."""
        with suppress(DwsError):
            located = located_in(reply, 1)
            holders = page[4] if (page := located.pages[0]) else []
            own, suspect = self._store.identity.incarnation, self._all[tag.key]
            others = [it for it in located.servers or () if it.number in holders and it.incarnation != own]
            if others:
                other = others[suspect.unread % len(others)]
                timeout_s = _VERIFY_S + suspect.size_bytes / _VERIFY_BYTES_S
                return [AskPeer(other.endpoint, Verify(other.incarnation, [tag.key]), tag, timeout_s)]
        return self.verified(tag, None)

    def verified(self, tag: OtherCopy, reply: Any) -> Effects:
        """Handle another server's check of its copy, or None if there was no such check."""
        suspect = self._all[tag.key]
        self._step(tag.key, suspect, "answered")
        # The write is needed in either case, because the store may have a second copy in its index.
        is_intact = isinstance(reply, Verified) and bool(reply.good)
        is_lasting = self.is_disk_readable and suspect.unread > _UNREAD_LASTING + 1  # after one rare check
        # A small page would have to be copied out of its segment, which is impossible.
        may_go = is_intact or (is_lasting and suspect.size_bytes > INLINE_MAX_BYTES)
        what = "is unreadable" if is_intact else UNPROVEN
        return [self._set_aside(tag.key, what, even_if_unreadable=may_go), *self._ask()]

    def _needs_recheck(self, suspect: _Suspect, verdict: int, now: float) -> bool:
        """Record a failed check. Return True if another check is needed to confirm the damage."""
        suspect.wrong = suspect.wrong + 1 if verdict == WRONG else 0
        suspect.unread = suspect.unread + 1 if verdict == UNREADABLE else 0
        event = "unreadable" if suspect.unread >= _UNREAD_MAX else "in doubt"
        suspect.state = TRANSITIONS[suspect.state, "certain" if suspect.wrong >= 2 else event] or RESTING
        backoff_s = AGAIN_S * 2 ** min(max(0, suspect.unread - 1), _UNREAD_MAX)
        suspect.again_at = now + (_LASTING_AGAIN_S if suspect.unread > _UNREAD_LASTING else backoff_s)
        return suspect.state == RESTING

    def written(self, page: PageSetAside, result: OpResult, now: float) -> Effects:
        """Handle the result of a quarantine operation: done, page kept, or disk full."""
        key = page.key
        suspect = self._all[key]
        if result.code:
            self._counters[f"not set aside: {result.code}"] += 1
            self._step(key, suspect, "kept")
            suspect.again_at = now + _FULL_S
            return [Log("error", f"{_title(key)} is damaged and cannot be quarantined: {result.text}")]
        if result.change is None and suspect.unread:
            self._step(key, suspect, "kept")
            text = f"{_title(key)} cannot be read; it stays in the store, and is checked again"
            return [Log("error", text)] if suspect.unread == _UNREAD_MAX else []
        self._step(key, suspect, "settled")
        if result.change is None:
            self._counters["doubts without reason"] += 1
            return []
        self.set_aside += 1
        if suspect.unread and UNPROVEN not in page.reason:
            # The errors may have passed, and nothing is lost, so this is no reason for an alert.
            return [Log("warning", f"{_title(key)} is copied again from another server: {page.reason}")]
        self._set_aside_at = now
        return [Log("error", f"{_title(key)} is damaged and was quarantined: {page.reason}")]

    def _step(self, key: Key, suspect: _Suspect, event: str) -> None:
        after = TRANSITIONS[suspect.state, event]
        if after is None:
            del self._all[key]
        else:
            suspect.state = after

    def check(self) -> None:
        assert len(self._all) <= SUSPECTS_MAX


class QuarantinePasses:
    """Has the store take back the quarantined pages that are whole: at the start, and then with backoff.

    The records come from the catalog, so a version that was removed or overwritten does not come back.
    """

    def __init__(self, leader: Callable[[], int]) -> None:
        self._leader = leader
        self._pages = 0
        self._pause_s = _PASS_FIRST_S
        self._ended_at = -inf  # infinity during a pass

    def poll(self, pages: int, now: float) -> Effects:
        """Begin a pass if one is due. `pages` is the number of pages in quarantine."""
        if pages > self._pages:
            self._pause_s = _PASS_FIRST_S
        self._pages = pages
        if not pages or now < self._ended_at + self._pause_s:
            return []
        self._ended_at, self._pause_s = inf, min(2 * self._pause_s, _PASS_MAX_S)
        return _take_back([])

    def written(self, result: OpResult, now: float) -> Effects:
        if pages := result.quarantined:
            names, versions = [it.name for it in pages], [it.version for it in pages]
            locate = Locate(names, with_records=True, versions=versions)
            return [look_up(locate, TakingBack(len(pages)), self._leader())]
        if pages is None:
            self._ended_at = now
            return []
        return _take_back([])

    def located(self, tag: TakingBack, reply: Any) -> Effects:
        try:
            return _take_back(located_in(reply, tag.pages).records)
        except DwsError:
            self._pause_s = _PASS_FIRST_S
            return _take_back([])


def _take_back(records: list[Record]) -> Effects:
    return [Write("drop", TakeBack(records), TakingBack(), 0)]


def _singly(part: Part) -> list[tuple[Part, int]]:
    chunks = range(part.chunk, part.chunk + part.chunks)
    return [(Part(part.name, part.version, chunk, 1), CHUNK_BYTES) for chunk in chunks]


def _title(key: Key) -> str:
    return f"{key[0]} (version {format_version(key[1])})"
