"""Decides what an import does to one key, from its versions on both sides and the ledger. There is no I/O.

The ledger has these entries:

| key | value |
| --- | --- |
| the id of a version or delete marker | the hash of the tags and lock that an import last gave it |
| `_marker_key` | the id of the source's delete marker for which one in dws stands |
| `_old_key` | anything, if the version became current only so that newer ones could follow |
| `_top_key` | the id of what an import left as the newest entry of a page |
| `_next_key` | the newest id, or the labels, after the change that is under way, in case of a kill |

A lifecycle rule takes the same steps as a client, so a removal in dws counts as that of an imported rule if
the rule was due at that time.
"""

from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.restore_versions import NO_LOCK, UNRETAINED, lock_of, retention_of
from dws.importing.ledger import NOTHING, Ledger, Notes, hash_of, stamp_of
from dws.importing.source_documents import NULL_VERSION, SourceVersion
from dws.protocol.extras import TAGS, with_tags
from dws.protocol.messages import ABSENT, ObjectLock, PageVersion, Revision
from dws.tenancy.history import Candidate, covers, current_due_at, noncurrent_due_at
from dws.tenancy.records import LifecycleRule
from dws.web.s3.wire.metadata import etag_of

_ENDED_RULES_MAX: Final = 1000
#: The importing machine's clock may differ from the balancer's by this much.
_CLOCK_SKEW_S: Final = 900.0

WRITTEN: Final = "it was written in dws, and is kept as it is there"
DELETED: Final = "it was imported, but then deleted, rolled back or not restored in dws, and is kept that way"
RELABELLED: Final = "its tags or its lock were changed in dws, and it is kept as it is there"
OTHER_LABELS: Final = (
    "dws already has its content, but with other tags or another lock, and keeps it that way"
)
OTHER_SOURCE: Final = "it was imported from another source, and is kept as it is in dws"
VERSION_DELETED: Final = (
    "an imported older version was deleted or not restored in dws, and is not copied again"
)

#: The most versions that one change removes.
_DROPS_MAX: Final = 100
#: Stands for the newest entry of a page that has none.
_EMPTY: Final = hash_of("empty")


class AppliedRule(NamedTuple):
    """A rule that an import enabled, with the Unix times of the bucket's first import and the rule's end."""

    rule: LifecycleRule
    first_import_at: float
    ended_at: float = 0.0


class Loss(NamedTuple):
    """What is still known about an imported version or delete marker that was removed in dws.

    Attributes:
        revision: Its times, if the bucket's history has them.
        candidate: Its size and tags, if they are known.
        is_marker: None if that is unknown.
        modified: Its date at the source, or 0.
    """

    revision: Revision | None
    candidate: Candidate | None
    is_marker: bool | None
    modified: float = 0.0


def with_rules(
    applied: Sequence[AppliedRule], rules: Sequence[LifecycleRule], first_import_at: float, now: float
) -> tuple[AppliedRule, ...]:
    """Return the applied rules of a bucket whose imported rules are now `rules`."""
    ended = [it._replace(ended_at=it.ended_at or now) for it in applied if it.rule not in rules]
    enabled = (AppliedRule(it, first_import_at) for it in rules if it.is_enabled)
    return (*ended[-_ENDED_RULES_MAX:], *enabled)


def explains(applied: AppliedRule, loss: Loss, now: float, *, was_newest: bool) -> bool:
    """Return True if a rule for the page's name can have caused a loss. In doubt it has, which keeps data."""
    rule, revision = applied.rule, loss.revision
    if loss.candidate and not covers(rule, loss.candidate):
        return False
    end = (applied.ended_at or now) + _CLOCK_SKEW_S
    if revision is None:
        earliest = max(applied.first_import_at, loss.modified)
        revision, lost_at = Revision(1, since=earliest, until=earliest), end
    elif was_newest and not loss.is_marker:
        lost_at = revision.until if revision.was_removed else 0.0
    else:
        lost_at = revision.dropped_at
    if not lost_at or (applied.ended_at and lost_at > end):
        return False
    if not was_newest:
        return noncurrent_due_at(rule, revision, rule.keep_noncurrent) <= lost_at
    may_be_lone_marker = rule.expire_markers and loss.is_marker is not False
    return may_be_lone_marker or current_due_at(rule, revision.since) <= lost_at


class Wanted(Struct, frozen=True, gc=False):
    """A version or delete marker of the source, with its tags and its lock as dws stores them."""

    id: bytes
    source: SourceVersion
    tags: str = ""
    lock: ObjectLock = NO_LOCK
    is_omitted: bool = False
    #: If True, a version that dws already has keeps its tags and its lock.
    has_partial_labels: bool = False

    @property
    def labels(self) -> bytes:
        return _labels(self.tags, self.lock)

    @property
    def is_marker(self) -> bool:
        return self.source.is_delete_marker


class Held(Struct, frozen=True, gc=False):
    """A version or delete marker in dws. `id` is NOTHING unless an import stored it."""

    id: bytes
    page: PageVersion
    origin: bytes = NOTHING
    tags: str = ""
    imported_labels: bytes = NOTHING

    @property
    def labels(self) -> bytes:
        return _labels(self.tags, lock_of(self.page))

    @property
    def source_id(self) -> str:
        """The version id at the source, or "" if it was not recorded, as for a delete marker."""
        if self.page.record is None:
            return ""
        return self.page.record.former_id or (NULL_VERSION if self.page.revision.is_null else "")


class Verb(Enum):
    STORE = auto()
    MARK = auto()
    #: Make a version that dws has the newest one again, after an older one was added above it.
    RESTORE = auto()
    TAG = auto()
    LOCK = auto()
    #: Give a version that dws has the version id that it has at the source.
    IDENTIFY = auto()


class Write(NamedTuple):
    """One atomic change of a key. `held` is the version in dws that it applies to, if any."""

    verb: Verb
    wanted: Wanted
    held: Held | None = None

    @property
    def changes_top(self) -> bool:
        return self.verb not in (Verb.TAG, Verb.LOCK, Verb.IDENTIFY)


class Drop(NamedTuple):
    """The removal of what the source no longer has. `top` is the id of the newest entry afterwards."""

    held: list[Held]
    top: bytes
    #: Their ids, but for delete markers that were added again at another place.
    forgotten: set[bytes]


class KeyPlan(Struct, gc=False):
    """The changes of one key, in order.

    Attributes:
        current: The version that the page must have before the first change.
        notes: What an interrupted run did not get to write to the ledger.
        conflict: Why the key will still differ from the source, or "".
        top: The newest entry after the changes.
        is_mirrored: True if another tool has stored the same versions in dws.
    """

    name: str
    wanted: Sequence[Wanted]
    current: int
    changes: list[Write | Drop] = []
    notes: Notes = {}
    conflict: str = ""
    top: Wanted | None = None
    is_mirrored: bool = False
    is_in_dws: bool = False

    @property
    def additions(self) -> list[Write]:
        return [it for it in self.changes if isinstance(it, Write) and it.changes_top]

    @property
    def shows_old_version(self) -> bool:
        """True if a version that is not current at the source becomes current for a moment."""
        return any(not it.wanted.is_marker for it in self.additions[:-1])

    @property
    def is_removal(self) -> bool:
        return bool(self.changes) and not (self.wanted or self.additions)

    @property
    def frees_id(self) -> bool:
        """True if a removed version has the id of a new one, because its date or ETag has changed."""
        records = (
            it.page.record for change in self.changes if isinstance(change, Drop) for it in change.held
        )
        freed = {it.former_id for it in records if it}
        return bool(freed) and any(it.wanted.source.version_id in freed for it in self.additions)

    def is_replaced(self, held: Held) -> bool:
        """Return True for a null version whose place the source's new null version takes."""
        return held.page.revision.is_null and any(it.source.version_id == NULL_VERSION for it in self.wanted)

    @property
    def versioned_changes(self) -> int:
        """How many of the first changes need enabled versioning. A last null version does not."""
        additions = self.additions
        if additions and additions[-1].wanted.source.version_id == NULL_VERSION:
            additions.pop()
        return self.changes.index(additions[-1]) + 1 if additions else 0


class Expired(NamedTuple):
    """The versions of one key that imported lifecycle rules have removed.

    Attributes:
        ids: The ids of the deleted versions and delete markers.
        has_top: True if a rule has expired the newest version or delete marker.
    """

    ids: frozenset[bytes] = frozenset()
    has_top: bool = False


NOT_EXPIRED: Final = Expired()


def id_of(version: SourceVersion) -> bytes:
    return hash_of(version.key, version.version_id, round(version.modified * 1000), version.etag)


def plan_key(
    name: str, wanted: Sequence[Wanted], listed: Sequence[PageVersion], ledger: Ledger,
    origins: Collection[bytes], expired: Expired = NOT_EXPIRED,
) -> KeyPlan:  # fmt: skip
    """Plan one key. Both lists are oldest first, and `origins` has the hashes that identify the source.

    A *cover* is a delete marker that stands in for an omitted newest version.
    """
    plan = KeyPlan(name, wanted, listed[-1].current if listed else ABSENT, is_in_dws=bool(listed))
    held = [_identify(it, ledger, is_top=it is listed[-1]) for it in listed]
    if _has_same_content(wanted, held):
        return _mirrored(plan, held, ledger)
    if expired.has_top and held and held[-1].id == NOTHING:
        # The rule's delete marker becomes the import's own, so that the import may remove it.
        held[-1] = replace(held[-1], id=hash_of("expired", name, held[-1].page.version))
    cover = Wanted(hash_of("cover", name), SourceVersion("", "", 0.0, is_delete_marker=True))
    if held and _is_left_uncovered(name, held[-1], ledger):
        plan.changes = [Write(Verb.MARK, cover)]  # This stands unless the key can be finished.
    if conflict := _conflict(name, wanted, held, ledger, origins, expired):
        plan.conflict = conflict if wanted and not _is_deleted_on_both_sides(wanted, held) else ""
        return plan
    notes = _observed(name, held) if held or ledger[_top_key(name)] != NOTHING else {}
    have = {it.id: it for it in held}
    deleted = {it.id for it in wanted if it.id not in have and ledger[it.id] != NOTHING} - expired.ids
    notes |= dict.fromkeys(expired.ids - have.keys(), NOTHING)
    plan.conflict = VERSION_DELETED if deleted else ""
    target = [it for it in wanted if it.id in have or not (it.is_omitted or it.id in deleted)]
    if target and target[-1] is not wanted[-1] and not target[-1].is_marker:
        target.append(cover)
    if target:
        plan.top, plan.changes = target[-1], [*_relabellings(target, have), *_rearrangement(target, held)]
        notes |= {_old_key(it.wanted.id): it.wanted.id for it in plan.additions[:-1]}
        notes[_old_key(plan.top.id)] = NOTHING
    elif not (wanted or plan.changes):  # An outdated copy stays until its replacement has arrived.
        plan.changes = list(_rearrangement((), held))
    plan.notes = {key: it for key, it in notes.items() if ledger[key] != it}
    return plan


def missing_ids(wanted: Sequence[Wanted], listed: Sequence[PageVersion]) -> Iterator[Write]:
    """Yield a change for each imported version that lacks its source's id, as all did before 0.7.0."""
    unseen = {it.id: it for it in wanted}
    for page in listed:
        # A copy of a version has the same stamp, so only the oldest one counts.
        if page.record and (stamp := stamp_of(page.record)) and (found := unseen.pop(stamp.id, None)):
            held = Held(found.id, page)
            if not page.record.former_id and held.source_id != found.source.version_id:
                yield Write(Verb.IDENTIFY, found, held)


def find_expired(
    plan: KeyPlan, history: Sequence[PageVersion], ledger: Ledger, rules: Sequence[AppliedRule], now: float
) -> Expired:
    """Return what the rules for a key explain. `history` has all that dws keeps of it, oldest first."""
    entries = [_identify(it, ledger, is_top=False) for it in history]
    listed = [it for it in entries if it.page.revision.is_listed]
    losses = {}
    for wanted in plan.wanted:
        candidate = Candidate(plan.name, wanted.source.size_bytes, with_tags(b"", wanted.tags))
        known = candidate if ledger[wanted.id] == wanted.labels else None
        losses[wanted.id] = Loss(None, known, wanted.is_marker, wanted.source.modified)
    for held in (*entries, *listed):
        record = held.page.record
        losses[held.id] = Loss(held.page.revision, Candidate.of(record) if record else None, not record)

    def is_explained(entry_id: bytes, *, was_newest: bool) -> bool:
        loss = losses.get(entry_id, Loss(None, None, None))
        return any(explains(it, loss, now, was_newest=was_newest) for it in rules)

    top = ledger[_top_key(plan.name)]
    has_top = plan.current == ABSENT and top != NOTHING and is_explained(top, was_newest=True)
    missing = {it.id for it in plan.wanted} - {it.id for it in listed}
    ids = (it for it in missing if (has_top and it == top) or is_explained(it, was_newest=False))
    return Expired(frozenset(ids), has_top)


def notes_before(name: str, change: Write | Drop) -> Notes:
    """Return what the ledger must have before a change. A new version needs nothing but its stamp."""
    if isinstance(change, Drop):
        return {_next_key(name): change.top}
    if change.verb in (Verb.STORE, Verb.IDENTIFY):
        return {}
    return {_next_key(name): change.wanted.id if change.changes_top else _relabelled(change)}


def notes_after(name: str, change: Write | Drop, marker_version: int = 0) -> Notes:
    if isinstance(change, Drop):
        markers = (it.page.version for it in change.held if it.page.record is None)
        entries = [
            *change.forgotten,
            *map(_old_key, change.forgotten),
            *(_marker_key(name, it) for it in markers),
        ]
        return dict.fromkeys(entries, NOTHING) | _top_notes(name, change.top)
    wanted = change.wanted
    if change.verb is Verb.IDENTIFY:
        return {}
    if not change.changes_top:
        return {wanted.id: _relabelled(change), _next_key(name): NOTHING}
    notes = {} if change.verb is Verb.RESTORE else {wanted.id: wanted.labels}
    if change.verb is Verb.MARK:
        notes[_marker_key(name, marker_version)] = wanted.id
    return notes | _top_notes(name, wanted.id)


def _relabelled(change: Write) -> bytes:
    """Return a version's labels after a change of its tags, or after the change of its lock that follows."""
    is_lock_kept = change.verb is Verb.TAG
    return _labels(
        change.wanted.tags, lock_of(change.held.page) if change.held and is_lock_kept else change.wanted.lock
    )


def _identify(page: PageVersion, ledger: Ledger, *, is_top: bool) -> Held:
    if page.record is None:
        known = ledger[_marker_key(page.name, page.version)]
        return Held(ledger[_next_key(page.name)] if is_top and known == NOTHING else known, page)
    if (stamp := stamp_of(page.record)) is None:
        return Held(NOTHING, page, tags=page.record.extra.get(TAGS, ""))
    noted, tags = ledger[stamp.id], page.record.extra.get(TAGS, "")
    return Held(stamp.id, page, stamp.origin, tags, stamp.labels if noted == NOTHING else noted)


def _has_same_content(wanted: Sequence[Wanted], held: Sequence[Held]) -> bool:
    """Return True if no import stored the versions in dws, but their sizes and ETags are the source's."""
    if not held or any(it.id != NOTHING for it in held):
        return False
    ours = [(record.size, etag_of(record)) if (record := it.page.record) else None for it in held]
    return ours == [(it.source.size_bytes, it.source.etag) for it in wanted]


def _mirrored(plan: KeyPlan, held: Sequence[Held], ledger: Ledger) -> KeyPlan:
    """Return the plan for another tool's copy. Its notes let a later run recognize a deletion in dws."""
    if [it.labels for it in held] != [it.labels for it in plan.wanted]:
        plan.conflict = OTHER_LABELS
    notes = {it.id: it.labels for it in plan.wanted} | _top_notes(plan.name, plan.wanted[-1].id)
    # After a named conflict, deleting the copy in dws is the way to get the source's.
    plan.notes = {key: it for key, it in notes.items() if ledger[key] != it and not plan.conflict}
    plan.is_mirrored = True
    return plan


def _conflict(
    name: str, wanted: Sequence[Wanted], held: Sequence[Held], ledger: Ledger, origins: Collection[bytes],
    expired: Expired,
) -> str:  # fmt: skip
    """Return how someone else has changed the key in dws, or ""."""
    by_id = {it.id: it for it in wanted}
    versions = {it.id: it for it in held if it.page.record}
    if NOTHING in versions or len(versions) < sum(it.page.record is not None for it in held):
        return WRITTEN
    if any(it.origin not in origins for it in versions.values()):
        return OTHER_SOURCE
    if any(it.id in (NOTHING, _EMPTY) or it.id in versions for it in held if it.page.record is None):
        return DELETED
    top = held[-1].id if held else _EMPTY
    have_both_rolled_back = top in by_id and ledger[_top_key(name)] not in by_id
    if not (_is_own_top(name, top, ledger) or have_both_rolled_back or expired.has_top):
        return DELETED
    for each in (it for it in versions.values() if it.labels != it.imported_labels):
        if each.labels not in (ledger[_next_key(name)], each.id in by_id and by_id[each.id].labels):
            return RELABELLED
    return ""


def _is_own_top(name: str, top: bytes, ledger: Ledger) -> bool:
    """Return True if it was an import that made this entry the newest one."""
    if ledger[_top_key(name)] in (NOTHING, top) or ledger[_next_key(name)] == top:
        return True
    return top != _EMPTY and ledger[top] == NOTHING  # The run was killed just after storing it.


def _is_left_uncovered(name: str, top: Held, ledger: Ledger) -> bool:
    """Return True if an interrupted run has left an old version current."""
    return bool(top.page.record) and ledger[_old_key(top.id)] != NOTHING and _is_own_top(name, top.id, ledger)


def _is_deleted_on_both_sides(wanted: Sequence[Wanted], held: Sequence[Held]) -> bool:
    """Return True if each side has added its own delete marker, as an imported lifecycle rule does."""
    if not (held and held[-1].page.record is None and wanted[-1].is_marker):
        return False
    return [(it.id, it.labels) for it in wanted[:-1]] == [(it.id, it.labels) for it in held[:-1]]


def _relabellings(target: Sequence[Wanted], have: dict[bytes, Held]) -> Iterator[Write]:
    for wanted in (it for it in target if not it.has_partial_labels):
        if (held := have.get(wanted.id)) and not (wanted.is_marker or wanted.is_omitted):
            if held.tags != wanted.tags:
                yield Write(Verb.TAG, wanted, held)
            if lock_of(held.page) != wanted.lock:
                yield Write(Verb.LOCK, wanted, held)


def _rearrangement(target: Sequence[Wanted], held: Sequence[Held]) -> Iterator[Write | Drop]:
    """Yield the changes that turn one list into the other. dws can add an entry only as the newest."""
    in_place, spare = 0, dict[int, Held]()
    for each in held:
        if in_place < len(target) and each.id == target[in_place].id:
            in_place += 1
        else:
            spare[each.page.version] = each
    versions = {it.id: version for version, it in spare.items()}
    for wanted in target[in_place:]:
        if wanted.is_marker:
            yield Write(Verb.MARK, wanted)
        elif wanted.id in versions:
            yield Write(Verb.RESTORE, wanted, spare.pop(versions[wanted.id]))
        else:
            yield Write(Verb.STORE, wanted)
    # The oldest go first, so that no removal uncovers a version that is about to be removed too.
    surplus, top = list(spare.values()), target[-1].id if target else _EMPTY
    top_until_last = top if target[in_place:] or not held else held[-1].id
    for at in range(0, len(surplus), _DROPS_MAX):
        some, is_last = surplus[at : at + _DROPS_MAX], at + _DROPS_MAX >= len(surplus)
        yield Drop(
            some, top if is_last else top_until_last, {it.id for it in some} - {it.id for it in target}
        )


def _observed(name: str, held: Sequence[Held]) -> Notes:
    markers = {_marker_key(name, it.page.version): it.id for it in held if it.page.record is None}
    return {it.id: it.labels for it in held} | markers | _top_notes(name, held[-1].id if held else _EMPTY)


def _labels(tags: str, lock: ObjectLock) -> bytes:
    if lock.mode and retention_of(lock) == UNRETAINED:
        lock = replace(NO_LOCK, legal_hold=lock.legal_hold)
    return hash_of(tags, lock)


def _top_notes(name: str, top: bytes) -> Notes:
    return {_top_key(name): NOTHING if top == _EMPTY else top, _next_key(name): NOTHING}


def _old_key(version_id: bytes) -> bytes:
    return hash_of("old", version_id)


def _top_key(name: str) -> bytes:
    return hash_of("top", name)


def _next_key(name: str) -> bytes:
    return hash_of("next", name)


def _marker_key(name: str, version: int) -> bytes:
    return hash_of("marker", name, version)
