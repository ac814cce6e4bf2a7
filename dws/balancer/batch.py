"""One batch: the unit of upload, and the states it passes through.

What lives here: the record of a batch, the table of its transitions, and faults
that show in the request for one alone. What must not: which servers store it
(placement.py), its conditions, and when it is decided (batches.py).
"""

import itertools
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from dws.errors import BadName, BadRequest, OverBound
from dws.extras import is_extra
from dws.limits import BATCH_MAX_BYTES, BATCH_METADATA_MAX_BYTES, DIRECT_MAX_BYTES, PAGE_MAX_BYTES
from dws.messages import ANY, Error, PutPage, Record, Remove, Reserve
from dws.names import format_version, is_content_type, name_fault
from patterns.errors import LocalError

OPEN: Final = "open"
DECIDING: Final = "deciding"
DOOMED: Final = "doomed"
VISIBLE: Final = "visible"
CONFLICT: Final = "conflict"
NEVER: Final = "never"

#: What a batch, and each name of it, takes beside the name's own characters: counted high.
_BATCH_BYTES: Final = 2_000
_NAME_BYTES: Final = 1_000

#: (state, event) → state. An abort or a deadline in DECIDING or DOOMED waits for the write's result.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (OPEN, "enough copies"): DECIDING,
    (OPEN, "condition fails"): CONFLICT,
    (OPEN, "condition fails on an unwritten decision"): DOOMED,
    (OPEN, "deadline"): NEVER,
    (OPEN, "abort"): NEVER,
    (OPEN, "client gone"): NEVER,
    (OPEN, "copies differ"): NEVER,
    (OPEN, "disks full"): NEVER,
    (DECIDING, "persisted"): VISIBLE,
    (DOOMED, "persisted"): CONFLICT,
}


class Batch(Struct):
    id: bytes
    version: int
    pages: dict[str, PutPage]  # what is to be stored: skipped pages are not in it
    conditions: dict[str, int]  # name → version it must have (0: none)
    removes: list[str]
    copies: int
    deadline: float
    copies_asked: int = 0  # 0: as many as the cluster is set to
    keep_s: float = 0.0  # 0: for good
    skipped: list[PutPage] = []
    renewed: dict[str, Record] = {}  # skipped pages that get another end
    origins: list[tuple[str, int]] = []  # as in its Reserve
    is_awaited: bool = False
    targets: list[int] = []  # primary first
    state: str = OPEN
    records: dict[str, Record] = {}
    found: dict[int, set[str]] = {}  # server → names of this batch that it reported
    ordered: dict[int, int] = {}  # backup → the source it was told to copy from
    failed: dict[int, float] = {}  # backup that could not copy → when it may be asked again
    failures: dict[int, int] = {}  # backup → number of its failed copies
    full: set[int] = set()  # backups whose last copy failed for lack of disk space
    direct_until: float = 0.0  # until then the client is expected to bring it to all targets itself
    waiters: list[tuple[int, int, float]] = []  # token, seen, until
    after: int = 0  # decision whose fsync ends DECIDING or DOOMED
    opened: int = 0  # the last decision when it was opened
    alive: int = -1  # the last decision after which its client was still there; -1: as when it was opened
    asked: int = 0  # the last decision when its client was asked whether it still waits; 0: it was not
    answers: int = 0  # how often it said so
    answer_until: float = 0.0  # until then it may
    text: str = ""
    names: list[str] = []
    history: list[str] = []

    @property
    def size_bytes(self) -> int:
        """As far as sizes were told."""
        return sum(max(0, page.size) for page in self.pages.values())

    @property
    def changes(self) -> Iterator[str]:
        """Names of the pages that its decision would put, renew or remove."""
        return itertools.chain(self.pages, self.renewed, self.removes)

    @property
    def is_unanswered(self) -> bool:
        """Whether its client has yet to say that it still waits."""
        return self.asked > self.alive

    @property
    def may_be_direct(self) -> bool:
        """Whether it is small enough for the client to send it to each target."""
        sizes = [page.size for page in self.pages.values()]
        return bool(sizes) and min(sizes) >= 0 and sum(sizes) <= DIRECT_MAX_BYTES

    @property
    def memory_bytes(self) -> int:
        """About what it takes in memory; does not change while it is open."""
        names = itertools.chain(self.pages, self.conditions, self.removes, (name for name, _ in self.origins))
        # Each is in the request and in a record.
        extras_bytes = 2 * sum(len(page.packed_extra) for page in (*self.pages.values(), *self.skipped))
        return _BATCH_BYTES + extras_bytes + sum(_NAME_BYTES + len(name) for name in names)

    def step(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            text = f"batch {self.id.hex()[:8]}, {format_version(self.version)}: {event!r} while {self.state}"
            raise LocalError(text, self.history)
        self.history.append(f"{self.state} --{event}--> {after}")
        self.state = after


def fault_of_names(names: list[str]) -> Error | None:
    """The first name that is none, and the rule that it breaks."""
    for name in names:
        fault = name_fault(name)
        if fault:
            return Error(BadName.code, f"page name {name[:80]!r}: {fault}")
    return None


def fault_of_removal(request: Remove) -> Error | None:
    """Return an error if a name is invalid, or has two conditions, of which only one could be checked."""
    conditions: dict[str, int] = {}
    for page in request.pages:
        if page.condition != ANY and conditions.setdefault(page.name, page.condition) != page.condition:
            return Error(BadRequest.code, f"page {page.name[:80]!r} is listed with two different conditions")
    return fault_of_names([page.name for page in request.pages])


def fault_of_pages(request: Reserve) -> Error | None:
    """What is wrong with the pages of a Reserve: names, digests, types, sizes, extras."""
    names = [page.name for page in request.pages]
    if len(set(names)) != len(names):
        return Error(BadRequest.code, "a batch names a page twice")
    fault = fault_of_names(names)
    if fault is not None:
        return fault
    for page in request.pages:
        if len(page.digest) not in (0, 32) or not is_content_type(page.content_type):
            text = "wanted: a digest of 32 bytes or none, a content type of printable ASCII"
            return Error(BadRequest.code, f"{page.name}: {text}")
    total = sum(max(0, page.size) for page in request.pages)
    bound = PAGE_MAX_BYTES if len(names) == 1 else BATCH_MAX_BYTES
    if total > bound:
        return Error(OverBound.code, f"the batch has {total:,} bytes, over the bound of {bound:,}")
    if len(names) > 1 and any(page.size < 0 for page in request.pages):
        return Error(BadRequest.code, "a page of unknown size is a batch by itself")
    return _fault_of_extras(request.pages)


def _fault_of_extras(pages: list[PutPage]) -> Error | None:
    for page in pages:
        if page.packed_extra and not is_extra(page.packed_extra):
            return Error(BadRequest.code, f"{page.name}: an extra is a msgpack map of texts to texts")
    total = sum(len(page.name.encode()) + len(page.packed_extra) for page in pages)
    if total > BATCH_METADATA_MAX_BYTES:
        bound = f"{total:,} bytes, over the bound of {BATCH_METADATA_MAX_BYTES:,}"
        return Error(OverBound.code, f"the names and extras of the batch have {bound}: put fewer at once")
    return None


def conflict_text(names: list[str]) -> str:
    shown = ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
    return f"the visible version is not the expected one: {shown}"
