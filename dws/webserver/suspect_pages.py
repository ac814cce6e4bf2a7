"""Pages suspected of corruption: check them repeatedly, and quarantine them if the damage is confirmed.

A page is quarantined after two consecutive checks, AGAIN_S apart, find it corrupt, or after _UNREAD_MAX
consecutive read errors. Read errors may be temporary, so they are retried with exponential backoff.
Quarantining removes the page's record, so the balancer sees a change and replicates the page again. The
damaged content is kept, because it may be the last copy.
"""

from collections import Counter
from typing import Final

from msgspec import Struct

from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.names import format_version
from dws.stores.interface import NOT_THERE, UNREADABLE, WRONG, Damaged, OpResult, PageStore, Part, SetAside
from dws.webserver.effects import Write
from dws.webserver.readback import Job, Key, Pieces, parts_of

#: The maximum number of suspect pages. Further reports are ignored; a reader or the scrubber will repeat
#: them.
SUSPECTS_MAX: Final = 1000
AGAIN_S: Final = 0.5
_UNREAD_MAX: Final = 5
#: The retry delay after a page could not be quarantined because the disk is full.
_FULL_S: Final = 60.0

LOOKING, RESTING, GOING = "looking", "resting", "going"

#: (state, event) → next state. None means that the page is no longer a suspect.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (LOOKING, "right"): None,
    (LOOKING, "not held"): None,
    (LOOKING, "in doubt"): RESTING,
    (LOOKING, "certain"): GOING,
    (RESTING, "rested"): LOOKING,
    (GOING, "settled"): None,
    (GOING, "refused"): RESTING,
}


class SuspectCheck(Struct, frozen=True):
    """The key of a verification job that rereads one page that is suspected to be corrupt."""

    key: Key


class PageSetAside(Purpose, frozen=True):
    """The I/O label for moving a damaged page to quarantine."""

    key: Key
    reason: str


class _Suspect(Struct):
    parts: list[tuple[Part, int]]  # the parts to check, each with its cost
    why: str
    state: str = LOOKING
    wrong: int = 0  # consecutive checks that found corruption
    unread: int = 0
    again_at: float = 0.0


class SuspectPages:
    def __init__(self, store: PageStore, counters: Counter[str]) -> None:
        self.set_aside = 0
        """The number of pages quarantined since the process started."""
        self._set_aside_at = 0.0
        self._store = store
        self._counters = counters
        self._all: dict[Key, _Suspect] = {}

    def __len__(self) -> int:
        return len(self._all)

    def set_aside_age_s(self, now: float) -> float:
        """Return the time since a page was last quarantined, or 0 if none was."""
        return max(0.0, now - self._set_aside_at) if self.set_aside else 0.0

    def doubt(
        self, key: Key, why: str, part: Part | None = None, verdict: int = 0, now: float = 0.0
    ) -> Effects:
        """Schedule a corruption check of a page. If the suspicion comes from a failed check, pass the failed
        range (`part`) and its result code (`verdict`): that counts as the first check of that range."""
        if key in self._all or verdict == NOT_THERE:
            return []
        record = self._store.record(*key)
        if record is None:
            return []
        if len(self._all) >= SUSPECTS_MAX:
            self._counters["doubts passed over"] += 1
            return []
        self._counters["doubts"] += 1
        parts = list(parts_of(record, 1, doubted=True)) if part is None else _singly(part)
        suspect = self._all[key] = _Suspect(parts, why)
        if verdict:
            self._needs_recheck(suspect, verdict, now)
        return [Log("warning", f"checking {_title(key)} for corruption: {why}")]

    def due(self, now: float) -> list[Job]:
        """Return the verification jobs that are due."""
        jobs = []
        for key, suspect in self._all.items():
            if suspect.state == RESTING and suspect.again_at <= now:
                self._step(key, suspect, "rested")
                suspect.again_at = 0.0
            if suspect.state == LOOKING and suspect.again_at <= now:
                suspect.again_at = float("inf")
                jobs.append(Job(SuspectCheck(key), Pieces(suspect.parts)))
        return jobs

    def wake_at(self) -> float | None:
        if not self._all:
            return None
        waiting = [each.again_at for each in self._all.values() if each.state != GOING]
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
        what = "cannot be read" if suspect.unread >= _UNREAD_MAX else "does not match its digest"
        reason = f"chunk {chunk} {what}; {suspect.why}"
        op = SetAside([Damaged(key[0], key[1], chunk, reason)])
        return [Write("drop", op, PageSetAside(key, reason), 0)]

    def _needs_recheck(self, suspect: _Suspect, verdict: int, now: float) -> bool:
        """Record a failed check. Return True if another check is needed to confirm the damage."""
        suspect.wrong = suspect.wrong + 1 if verdict == WRONG else 0
        suspect.unread = suspect.unread + 1 if verdict == UNREADABLE else 0
        certain = suspect.wrong >= 2 or suspect.unread >= _UNREAD_MAX
        suspect.state = TRANSITIONS[suspect.state, "certain" if certain else "in doubt"] or RESTING
        # Cap the backoff, because checks continue for as long as a full disk prevents quarantining.
        doublings = min(max(0, suspect.unread - 1), _UNREAD_MAX)
        suspect.again_at = now + AGAIN_S * 2.0**doublings
        return not certain

    def written(self, page: PageSetAside, result: OpResult, now: float) -> Effects:
        """Handle the result of a quarantine operation: done, page intact after all, or disk full."""
        key = page.key
        suspect = self._all[key]
        if result.code:
            self._counters[f"not set aside: {result.code}"] += 1
            self._step(key, suspect, "refused")
            suspect.again_at = now + _FULL_S
            return [Log("error", f"{_title(key)} is damaged and cannot be quarantined: {result.text}")]
        self._step(key, suspect, "settled")
        if result.change is None:
            self._counters["doubts without reason"] += 1
            return []
        self.set_aside += 1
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


def _singly(part: Part) -> list[tuple[Part, int]]:
    chunks = range(part.chunk, part.chunk + part.chunks)
    return [(Part(part.name, part.version, chunk, 1), CHUNK_BYTES) for chunk in chunks]


def _title(key: Key) -> str:
    return f"{key[0]} (version {format_version(key[1])})"
