"""A batch (pages that are written or removed atomically), its state machine and request validation."""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from msgspec import Struct, field

from dws.errors import BadName, BadRequest, OverBound
from dws.primitives.plurals import names_text
from dws.protocol.extras import is_extra
from dws.protocol.limits import BATCH_MAX_BYTES, BATCH_METADATA_MAX_BYTES, DIRECT_MAX_BYTES, PAGE_MAX_BYTES
from dws.protocol.messages import (
    ANY,
    LOCK_MODES,
    Action,
    Error,
    ObjectLock,
    PutPage,
    Record,
    RemovePage,
    Reserve,
    Revise,
    Step,
)
from dws.protocol.names import format_version, is_content_type, kind_of, name_error
from patterns.errors import LocalError

OPEN: Final = "open"
DECIDING: Final = "deciding"
DOOMED: Final = "doomed"
VISIBLE: Final = "visible"
CONFLICT: Final = "conflict"
NEVER: Final = "never"

#: Generous estimates of the memory used per batch and per page name, excluding the name's characters.
_BATCH_BYTES: Final = 2_000
_NAME_BYTES: Final = 1_000

#: The actions that must be a request's only step for their page.
_EXCLUSIVE: Final = {Action.RESTORE: "restored", Action.TAG: "tagged", Action.IDENTIFY: "given a version id"}

#: (state, event) → next state. In DECIDING or DOOMED, an abort or a deadline waits for the pending write.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (OPEN, "enough copies"): DECIDING,
    (OPEN, "condition fails"): CONFLICT,
    (OPEN, "condition fails on an unwritten decision"): DOOMED,
    (OPEN, "deadline"): NEVER,
    (OPEN, "abort"): NEVER,
    (OPEN, "client gone"): NEVER,
    (OPEN, "copies differ"): NEVER,
    (OPEN, "disks full"): NEVER,
    (OPEN, "refused"): NEVER,
    (DECIDING, "persisted"): VISIBLE,
    (DOOMED, "persisted"): CONFLICT,
}


class Batch(Struct):
    id: bytes
    version: int
    pages: dict[str, PutPage]  # pages to store, excluding skipped ones
    conditions: dict[str, int]  # name → required version (0: must not exist)
    removes: list[str]
    copies: int
    deadline: float
    copies_asked: int = 0  # 0: the cluster default
    keep_s: float = 0.0  # time to live; 0: forever
    skipped: list[PutPage] = []
    renewed: dict[str, Record] = {}  # skipped pages whose expiry time changes
    origins: list[tuple[str, int]] = []  # copied from the Reserve request
    completes_upload: bool = False  # likewise
    spread: bool = False  # likewise
    wants_ticket: bool = False  # likewise
    growth: Counter[str] = field(default_factory=Counter)  # top-level folder → bytes claimed of its quota
    is_committing: bool = False  # True once `growth` counts as committed
    refusal: Error | None = None  # waits for the client's next poll
    steps: list[Step] = []  # copied from a Revise request
    bypass_governance: bool = False  # likewise
    is_from_admin: bool = True  # see ClientAsked
    system_pages: list[PutPage] = []  # the configuration records and log entries among `pages`
    orphaned_page: str = ""  # one of `pages` whose bucket was removed while the batch was open
    is_control: bool = False  # it has only control records, so it may commit with fewer than `copies`
    copies_until: float = inf  # until then, such a batch waits for the copies on healthy servers
    heard_at: float = 0.0  # the last sign that its client is alive
    is_awaited: bool = False
    targets: list[int] = []  # primary first
    state: str = OPEN
    records: dict[str, Record] = {}
    found: dict[int, set[str]] = {}  # server → pages of this batch that it has reported
    ordered: dict[int, int] = {}  # backup server → source of its copy job
    jobs: list[tuple[str, str]] = []  # as in Outcome
    failed: dict[int, float] = {}  # backup whose copy failed → earliest retry time
    failures: dict[int, int] = {}  # backup → number of its failed copies
    full: set[int] = set()  # backups whose last copy failed for lack of disk space
    direct_until: float = 0.0  # until then, the client itself is expected to upload to all targets
    waiters: list[tuple[int, int, float]] = []  # pending requests: (token, copies seen, timeout)
    after: int = 0  # the decision whose fsync ends DECIDING or DOOMED
    opened: int = 0  # the latest decision when the batch was opened
    alive: int = -1  # the latest decision that the client is known to have outlived; -1: use `opened`
    asked: int = 0  # the latest decision when the client was asked to confirm that it waits; 0: never
    confirmations: int = 0  # confirmations received from the client
    confirm_by: float = 0.0  # deadline for the next confirmation
    text: str = ""
    names: list[str] = []
    history: list[str] = []

    @property
    def size_bytes(self) -> int:
        """The total size of the pages, ignoring pages of unknown size."""
        return sum(max(0, page.size) for page in self.pages.values())

    @property
    def changes(self) -> Iterator[str]:
        """The names of the pages that this batch would write, remove, revise or give a new expiry time."""
        return itertools.chain(self.pages, self.renewed, self.removes, (step.name for step in self.steps))

    @property
    def is_unconfirmed(self) -> bool:
        """True if the batch would overwrite a newer write and its client has yet to confirm the batch."""
        return self.asked > self.alive

    @property
    def may_be_direct(self) -> bool:
        """True if the batch is small enough for the client to upload it to each replica's server itself."""
        sizes = [page.size for page in self.pages.values()]
        return bool(sizes) and min(sizes) >= 0 and sum(sizes) <= DIRECT_MAX_BYTES

    @property
    def memory_bytes(self) -> int:
        """The approximate memory used by the batch. The value is constant while the batch is open."""
        names = itertools.chain(self.pages, self.conditions, self.removes, (name for name, _ in self.origins))
        names = itertools.chain(names, (step.name for step in self.steps))
        # User metadata is held twice: in the request and in a record.
        extras_bytes = 2 * sum(len(page.packed_extra) for page in (*self.pages.values(), *self.skipped))
        extras_bytes += sum(len(step.tags) for step in self.steps)
        return _BATCH_BYTES + extras_bytes + sum(_NAME_BYTES + len(name) for name in names)

    def step(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            text = f"batch {self.id.hex()[:8]}, {format_version(self.version)}: unexpected event {event!r}"
            raise LocalError(f"{text} in state {self.state}", self.history)
        self.history.append(f"{self.state} --{event}--> {after}")
        self.state = after


def validate_names(names: list[str]) -> Error | None:
    """Return an error for the first invalid page name, or None if all names are valid."""
    for name in names:
        error = name_error(name)
        if error:
            return Error(BadName.code, f"file name {name[:80]!r}: {error}")
    return None


def validate_targets(pages: Sequence[RemovePage | Step]) -> Error | None:
    """Return an error if a page has an invalid name, or two different conditions."""
    conditions: dict[str, int] = {}
    for page in pages:
        if page.condition != ANY and conditions.setdefault(page.name, page.condition) != page.condition:
            return Error(BadRequest.code, f"file {page.name[:80]!r} is listed with two different conditions")
    return validate_names([page.name for page in pages])


def _validate_lock(name: str, lock: ObjectLock | None) -> Error | None:
    if lock is None or (lock.mode in LOCK_MODES if lock.retain_until else not lock.mode):
        return None
    text = f"a retention period needs both a time and a mode ({' or '.join(LOCK_MODES)})"
    return Error(BadRequest.code, f"{name}: {text}")


def validate_steps(request: Revise) -> Error | None:
    """Return an error if a step names an internal page, has an invalid lock, or contradicts another."""
    steps_per_page = Counter(step.name for step in request.steps)
    for step in request.steps:
        if step.action not in (Action.CHECK, Action.DISCARD) and not kind_of(step.name).has_history:
            return Error(BadRequest.code, f"{step.name} is an internal record, which has no history")
        if step.action in _EXCLUSIVE and steps_per_page[step.name] > 1:
            text = f"{step.name} cannot be {_EXCLUSIVE[step.action]} and changed in one request"
            return Error(BadRequest.code, text)
        if (step.action is Action.DISCARD) != (request.steps[0].action is Action.DISCARD):
            return Error(BadRequest.code, "a request that discards lost versions cannot have other steps")
        if error := _validate_lock(step.name, step.lock):
            return error
    return None


def validate_pages(request: Reserve) -> Error | None:
    """Return an error if a page of the request has an invalid name, digest, type, size or metadata."""
    names = [page.name for page in request.pages]
    if len(set(names)) != len(names):
        return Error(BadRequest.code, "a batch must not contain the same file name twice")
    error = validate_names(names)
    if error is not None:
        return error
    for page in request.pages:
        if len(page.digest) not in (0, 32) or not is_content_type(page.content_type):
            text = "the digest must be 32 bytes or empty, and the content type must be printable ASCII"
            return Error(BadRequest.code, f"{page.name}: {text}")
        if page.lock is not None and (error := _validate_lock(page.name, page.lock)):
            return error
    total = sum(max(0, page.size) for page in request.pages)
    limit = PAGE_MAX_BYTES if len(names) == 1 else BATCH_MAX_BYTES
    if total > limit:
        return Error(OverBound.code, f"batch too large: {total:,} bytes (limit: {limit:,})")
    if len(names) > 1 and any(page.size < 0 for page in request.pages):
        return Error(BadRequest.code, "a file of unknown size must be the only file in its batch")
    return _validate_extras(request.pages)


def _validate_extras(pages: list[PutPage]) -> Error | None:
    for page in pages:
        if page.packed_extra and not is_extra(page.packed_extra):
            text = f"{page.name}: user metadata (extra) must be a msgpack map of strings to strings"
            return Error(BadRequest.code, text)
    total = sum(len(page.name.encode()) + len(page.packed_extra) for page in pages)
    if total > BATCH_METADATA_MAX_BYTES:
        size = f"{total:,} bytes (limit: {BATCH_METADATA_MAX_BYTES:,})"
        return Error(OverBound.code, f"file names and user metadata take {size}; put fewer files at once")
    return None


def conflict_text(names: list[str]) -> str:
    return f"version conflict: the current version is not the expected one: {names_text(names, 3)}"
