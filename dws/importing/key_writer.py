"""Carries out the plans of a batch of keys, in rounds that make one change to each key."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from itertools import chain
from threading import Lock
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dws.backup.restore_versions import NO_LOCK, UNRETAINED, lock_of, retention_of
from dws.errors import BadRequest, Conflict, Locked, NotAllowed, NotFound, OverBound
from dws.importing.key_plan import (
    Drop,
    KeyPlan,
    Verb,
    Wanted,
    Write,
    notes_after,
    notes_before,
)
from dws.importing.key_reader import KeyReader, labelled
from dws.importing.ledger import STAMP, Notes, Stamp
from dws.importing.source_content import as_sent
from dws.importing.source_documents import NULL_VERSION, Details, Unreadable
from dws.primitives.grouping import grouped
from dws.protocol.extras import with_former_id
from dws.protocol.limits import MIB, PAGE_MAX_BYTES
from dws.protocol.messages import ABSENT, Action, Step
from dws.protocol.s3 import ETAG
from dws.sdk.inputs.sources import SizedStream
from dws.tenancy.records import SUSPENDED
from dws.web.s3.wire.metadata import Metadata

#: A larger version is streamed.
SMALL_BYTES: Final = MIB
BATCH_BYTES: Final = 8 * MIB
#: This many steps fit in one request, whatever the names and metadata of their pages.
_STEPS_MAX: Final = 200
_READERS: Final = 8
_REFUSALS_MAX: Final = 3
#: The errors that one key of a batch can cause.
_REFUSALS: Final = (BadRequest, Conflict, Locked, NotFound, OverBound)


class Changes(Struct):
    """The numbers of versions and delete markers that an import has changed."""

    copied: int = 0
    copied_bytes: int = 0
    updated: int = 0
    removed: int = 0

    def count(self, plan: KeyPlan, change: Write | Drop) -> None:
        if isinstance(change, Drop):
            self.removed += sum(not plan.is_replaced(it) for it in change.held)
        elif change.verb in (Verb.STORE, Verb.MARK):
            self.copied += 1
            self.copied_bytes += change.wanted.source.size_bytes
        elif change.verb is not Verb.RESTORE:
            self.updated += 1


#: Returns the changes of a plan that may be made now.
Admit = Callable[[KeyPlan], Sequence[Write | Drop]]


class _Key:
    """A key with the changes that remain."""

    def __init__(self, plan: KeyPlan, admit: Admit) -> None:
        self.name, self._admit, self.refusals = plan.name, admit, 0
        self.follow(plan)

    def follow(self, plan: KeyPlan) -> None:
        self.plan, self.current, self.changes = plan, plan.current, deque(self._admit(plan))


class _Upload(NamedTuple):
    key: _Key
    wanted: Wanted
    metadata: Metadata
    content: bytes | SizedStream


class KeyWriter:
    """Writes batches of keys. Several threads may call `write`, with different keys."""

    def __init__(
        self, keys: KeyReader, pool: Executor, on_progress: Callable[[int, int], None],
        check_claim: Callable[[], None],
    ) -> None:  # fmt: skip
        self._keys, self._pool, self._on_progress, self._check_claim = keys, pool, on_progress, check_claim
        self._lock = Lock()
        self.done = Changes()

    def write(self, plans: Sequence[KeyPlan], admit: Admit) -> None:
        self._keys.ledger.save(_joined(it.notes for it in plans))
        keys = [_Key(it, admit) for it in plans]
        while keys := [it for it in keys if it.changes]:
            self._check_claim()
            small, large, revised = list[tuple[_Key, Wanted]](), list[tuple[_Key, Wanted]](), list[_Key]()
            for key in keys:
                if isinstance(change := key.changes[0], Write) and change.verb is Verb.STORE:
                    is_small = change.wanted.source.size_bytes <= SMALL_BYTES
                    (small if is_small else large).append((key, change.wanted))
                else:
                    revised.append(key)
            self._revise(revised)
            runs = self._pool.map(self._download, grouped(small, len(small) // _READERS + 1))
            self._put(list(chain.from_iterable(runs)))
            for key, wanted in large:
                self._stream(key, wanted)

    def _download(self, run: Sequence[tuple[_Key, Wanted]]) -> list[_Upload]:
        uploads = []
        for key, wanted in run:
            self._check_claim()
            try:
                with self._keys.source.open(wanted.source) as content:
                    uploads.append(
                        _Upload(key, *self._describe(key, wanted, content.details), content.read())
                    )
            except Unreadable as error:
                self._leave_out(key, wanted, str(error))
        return uploads

    def _stream(self, key: _Key, wanted: Wanted) -> None:
        try:
            with self._keys.source.open(wanted.source) as content:
                stream = SizedStream(content, wanted.source.size_bytes)
                self._put([_Upload(key, *self._describe(key, wanted, content.details), stream)])
        except Unreadable as error:
            self._leave_out(key, wanted, str(error))

    def _describe(self, key: _Key, wanted: Wanted, details: Details) -> tuple[Wanted, Metadata]:
        """Return a version with its present labels, and its metadata. Raises Unreadable."""
        wanted, bucket = labelled(wanted.source, details.labels), self._keys.bucket
        if wanted.lock != NO_LOCK and bucket.object_lock is None:
            raise Unreadable(f"it is locked; run `dws bucket set {bucket.name} --object-lock` first")
        if wanted.source.size_bytes > PAGE_MAX_BYTES:
            raise Unreadable(f"dws cannot store an object of more than {PAGE_MAX_BYTES:,} bytes")
        own = {
            ETAG: as_sent(wanted.source, details.headers).etag,
            STAMP: Stamp(self._keys.origin, wanted.id, wanted.labels).text(key.name),
        }
        return wanted, self._keys.metadata_of(details).plus(own)

    def _put(self, uploads: Sequence[_Upload]) -> None:
        """Store versions, and halve a refused batch until the key that causes the refusal is alone."""
        if not uploads:
            return
        try:
            version = self._store(uploads)
        except _REFUSALS as error:
            if half := len(uploads) // 2:
                self._put(uploads[:half])
                self._put(uploads[half:])
            else:
                self._recover(uploads[0].key, error)
            return
        for upload in uploads:
            upload.key.current = version
        self._advance([it.key for it in uploads])
        unretained = [it.key.name for it in uploads if self._avoids_default(it.wanted)]
        for names in grouped(unretained, _STEPS_MAX):
            self._keys.client.revise([Step(Action.RETAIN, it, version) for it in names])

    def _store(self, uploads: Sequence[_Upload]) -> int:
        ledger, by_name = self._keys.ledger, {it.key.name: it for it in uploads}
        notes = _joined(notes_after(name, Write(Verb.STORE, it.wanted)) for name, it in by_name.items())
        locks = {name: it.wanted.lock for name, it in by_name.items() if it.wanted.lock != NO_LOCK}
        for name, upload in by_name.items():
            if self._avoids_default(upload.wanted):
                locks[name] = replace(UNRETAINED, legal_hold=upload.wanted.lock.legal_hold)
        # A stream must be the only page of its batch. All other versions arrive together with their notes.
        log = ledger.page_for(notes) if isinstance(uploads[0].content, bytes) else {}
        stored = self._keys.client.put(
            {**{name: it.content for name, it in by_name.items()}, **log},
            conditions={name: it.key.current for name, it in by_name.items()},
            content_types={name: it.metadata.content_type for name, it in by_name.items()},
            modified={name: it.wanted.source.modified for name, it in by_name.items()},
            extras={name: self._extra(it) for name, it in by_name.items()},
            locks=locks,
        )
        (ledger.update if log else ledger.save)(notes)
        return stored.version

    def _extra(self, upload: _Upload) -> Mapping[str, str]:
        pairs, version_id = upload.metadata.pairs, upload.wanted.source.version_id
        becomes_null = version_id == NULL_VERSION and self._keys.bucket.versioning == SUSPENDED
        needs_id = self._keys.keeps_ids and not becomes_null
        return with_former_id(pairs, upload.key.name, version_id) if needs_id else pairs

    def _avoids_default(self, wanted: Wanted) -> bool:
        """Return True if the bucket would give a version a retention that it does not have at the source."""
        default = self._keys.bucket.object_lock
        return bool(default and default.mode and not wanted.lock.mode)

    def _revise(self, keys: Sequence[_Key]) -> None:
        if not (steps := [step for it in keys for step in _steps(it.name, it.changes[0], it.current)]):
            return
        if not (half := len(keys) // 2):
            if error := self._try_steps(keys, steps):
                self._recover(keys[0], error)
        elif len(steps) > _STEPS_MAX or self._try_steps(keys, steps):
            self._revise(keys[:half])
            self._revise(keys[half:])

    def _try_steps(self, keys: Sequence[_Key], steps: list[Step]) -> Exception | None:
        """Make the next change of each key atomically. Return the error if the cluster refuses that."""
        ledger = self._keys.ledger
        intent = _joined(notes_before(it.name, it.changes[0]) for it in keys)
        before = {it: ledger[it] for it in intent}
        ledger.save(intent)
        # Only an admin may set a version id, but other users can still import everything else.
        refusals = (*_REFUSALS, NotAllowed) if any(it.former_id for it in steps) else _REFUSALS
        try:
            # These locks came from the source, so a governance retention that has ended there ends here too.
            is_lockable = self._keys.bucket.object_lock is not None
            version = self._keys.client.revise(steps, bypass_governance=is_lockable)
        except refusals as error:
            ledger.save(before)
            return error
        ledger.save(_joined(notes_after(it.name, it.changes[0], version) for it in keys))
        for key in keys:
            if isinstance(change := key.changes[0], Write) and change.changes_top:
                key.current = change.held.page.version if change.held else ABSENT
        self._advance(keys)
        for key in keys:
            if not key.changes and key.plan.frees_id:
                self._replan(key, key.plan.wanted)
        return None

    def _advance(self, keys: Sequence[_Key]) -> None:
        with self._lock:
            before = replace(self.done)
            for key in keys:
                self.done.count(key.plan, key.changes.popleft())
            self._on_progress(self.done.copied - before.copied, self.done.copied_bytes - before.copied_bytes)

    def _recover(self, key: _Key, error: Exception) -> None:
        change = key.changes[0]
        if isinstance(error, Conflict | NotFound):
            key.refusals += 1
            if key.refusals > _REFUSALS_MAX:
                raise Conflict(f"{key.name} keeps changing in dws; run the import again") from error
            self._replan(key, key.plan.wanted)
        elif isinstance(change, Drop):
            self._keys.omit(key.name, f"a version that the source no longer has is kept: {error}")
            key.changes.clear()
        elif change.verb is Verb.IDENTIFY:
            self._keys.omit(key.name, f"it has another version id in dws: {error}", change.wanted.source)
            key.changes.popleft()
        elif change.verb in (Verb.MARK, Verb.RESTORE):
            raise error  # An old version may be current, so the bucket must not be opened.
        else:
            self._leave_out(key, change.wanted, f"dws cannot store it: {error}")

    def _leave_out(self, key: _Key, failed: Wanted, reason: str) -> None:
        self._keys.omit(key.name, reason, failed.source)
        self._replan(
            key, [replace(it, is_omitted=True) if it.id == failed.id else it for it in key.plan.wanted]
        )

    def _replan(self, key: _Key, wanted: Sequence[Wanted]) -> None:
        plan = self._keys.replan(key.name, wanted)
        self._keys.ledger.save(plan.notes)
        key.follow(plan)


def _steps(name: str, change: Write | Drop, current: int) -> Iterator[Step]:
    if isinstance(change, Drop):
        for page in (it.page for it in change.held):
            if lock_of(page).legal_hold:
                yield Step(Action.HOLD, name, page.version, current)
            yield Step(Action.DELETE, name, page.version, current)
    elif change.held is None:
        yield Step(Action.REMOVE, name, condition=current)
    elif change.verb is Verb.LOCK:
        version, lock = change.held.page.version, change.wanted.lock
        yield Step(Action.RETAIN, name, version, current, retention_of(lock))
        yield Step(Action.HOLD, name, version, current, lock)
    elif change.verb is Verb.IDENTIFY:
        yield Step(Action.IDENTIFY, name, change.held.page.version, former_id=change.wanted.source.version_id)
    elif change.verb is Verb.TAG:
        yield Step(Action.TAG, name, change.held.page.version, current, tags=change.wanted.tags)
    else:
        yield Step(Action.RESTORE, name, change.held.page.version, current)


def _joined(notes: Iterator[Notes]) -> Notes:
    return {key: value for each in notes for key, value in each.items()}
