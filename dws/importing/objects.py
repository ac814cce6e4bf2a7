"""The planner that imports the objects of one bucket. See docs/design/bulk-changes.md."""

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from threading import Lock
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dws.access.visibility import is_public
from dws.backup.hiding import hide, reveal
from dws.bulk.executor import Plan, execute
from dws.bulk.record import BulkChange
from dws.bulk.review import NewGuards, Review
from dws.importing.key_plan import OTHER_SOURCE, AppliedRule, Drop, KeyPlan, Wanted, Write
from dws.importing.key_reader import KeyReader
from dws.importing.key_writer import BATCH_BYTES, Admit, Changes, KeyWriter
from dws.importing.omissions import OnOmission
from dws.importing.source import SourceBucket
from dws.importing.source_documents import SourceKey, Unreadable
from dws.primitives.packed_list import PackedList
from dws.protocol.limits import MIB
from dws.protocol.urls import is_rules_file
from dws.runtime.spill import SpilledList
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client
from dws.tenancy.config import is_in_site
from dws.tenancy.records import ENABLED, SUSPENDED

_READER_THREADS: Final = 8
_BATCH_KEYS: Final = 500
#: A survey remembers the keys of this many versions. For more, a listing is faster than a request per key.
_PENDING_VERSIONS_MAX: Final = 2000
#: A listing stands for the source's present state for this long after its end.
_FRESH_S: Final = 5.0
#: The removal of up to this many keys is plausible, as long as the source still has any imported key.
_FEW_KEYS: Final = 100
_WIPE: Final = (
    "the source no longer has most of the imported objects, so they are kept in dws; if the source is the"
    " right one, remove them with `dws rm`"
)

_USER: Final = "dws-import"
_RULES_MAX_BYTES: Final = 4 * MIB


def objection(keys: KeyReader, plan: KeyPlan) -> str:
    """Return why a site's rule file must stay as it is, or "". Each state on the way is checked."""
    states: list[Wanted | None] = [it.wanted for it in plan.additions]
    if not states and not any(isinstance(it, Drop) for it in plan.changes):
        return ""
    # A file that an import brought may change its own password. A new one must not override another's.
    is_strict = not plan.current
    for wanted in states or [plan.top]:
        new = NewGuards({plan.name: 0})
        if wanted and not wanted.is_marker:
            if wanted.source.size_bytes > _RULES_MAX_BYTES:
                return f"a site's rule file of more than {_RULES_MAX_BYTES:,} bytes cannot be checked"
            try:
                with keys.source.open(wanted.source) as content:
                    new = NewGuards(uploaded={plan.name: content.read()})
            except Unreadable as error:
                return str(error)
        if found := keys.client.internal.run(_first_exposure, new, is_strict):
            return f"{found}; change this file in dws if that is intended"
    return ""


async def _first_exposure(client: ClientCalls, new: NewGuards, is_strict: bool) -> str:
    review = await Review.start(client, new, is_strict=is_strict)
    async for found in review.all((), lambda name: False):
        return str(found)
    return ""


class Survey(NamedTuple):
    """The source's versions and delete markers, and how many an import would change."""

    versions: int
    size_bytes: int
    to_copy: int
    to_copy_bytes: int
    to_update: int
    to_remove: int


class Comparison(Struct):
    """Numbers of keys. Two keys are the same if their versions, their order, tags and locks are."""

    same: int = 0
    different: int = 0
    only_in_dws: int = 0


def is_wipe(gone_keys: int, remaining_keys: int) -> bool:
    """Return True if so many imported keys are gone that the source may have lost its data."""
    return gone_keys > (max(remaining_keys, _FEW_KEYS) if remaining_keys else 0)


class _Findings:
    """The result of one listing: the keys that need work, and the comparison of all others."""

    def __init__(self) -> None:
        self.pending = PackedList(list[tuple[str, Sequence[Wanted]]], block_items=100)
        self.pending_versions = 0
        self.rule_files: dict[str, Sequence[Wanted]] = {}
        self.settled = Comparison()
        self.remaining_keys = 0
        self.ended_at = 0.0
        self.listing: SpilledList[SourceKey] | None = None

    def add(self, plan: KeyPlan) -> None:
        self.pending_versions += len(plan.wanted) or 1
        if self.is_complete:
            self.pending.append((plan.name, plan.wanted))

    @property
    def is_complete(self) -> bool:
        return self.pending_versions <= _PENDING_VERSIONS_MAX

    @property
    def is_old(self) -> bool:
        # The monotonic clock stands still while a laptop sleeps.
        return not 0 <= time.time() - self.ended_at <= _FRESH_S

    def plans(self, keys: KeyReader, pool: Executor) -> Iterator[KeyPlan]:
        """Plan the pending keys against what dws has now."""
        return pool.map(lambda it: keys.replan(*it), self.pending)


class ObjectImport:
    """The import of one bucket's objects. Call `survey`, `copy` and `compare`, in this order."""

    def __init__(self, client: Client, bucket: SourceBucket, on_omission: OnOmission) -> None:
        self._keys = KeyReader(client, bucket, on_omission)
        self.is_mirrored = self._keys.is_mirrored
        self._found = _Findings()
        self._has_listed_again = False

    def survey(self, rules: Sequence[AppliedRule] = ()) -> Survey:
        """Count the changes, and name the omissions. The bucket need not exist in dws."""
        keys = self._keys
        keys.rules = rules
        survey = self._count()
        # The keys before the first one that identified a moved source were taken for another source's.
        may_be_wrong = self._found.pending_versions or self._found.settled.only_in_dws
        self._has_listed_again = len(keys.origins) > 1 and bool(may_be_wrong)
        return self._count() if self._has_listed_again else survey

    def forget_listing(self) -> None:
        """Close the temporary file with the survey's listing. `copy` then lists the source again."""
        self._found.listing = None

    def _count(self, *, checks: bool = True) -> Survey:
        keys, changes, removals = self._keys, Changes(), Changes()
        found = self._found = _Findings()
        versions = size_bytes = gone = 0
        keys.refresh()
        listing = SpilledList(list[SourceKey], block_items=100).extend(keys.source.keys())
        with ThreadPoolExecutor(_READER_THREADS) as pool:
            for pair, plan in keys.plans(pool, iter(listing), checks=checks):
                versions += len(pair.versions)
                size_bytes += sum(it.size_bytes for it in pair.versions)
                gone += plan.is_removal
                found.remaining_keys += bool(pair.versions and pair.listed)
                for change in plan.changes:
                    (removals if plan.is_removal else changes).count(plan, change)
                if plan.conflict not in ("", OTHER_SOURCE):
                    keys.omit(plan.name, plan.conflict)
                if plan.additions and is_rules_file(plan.name):
                    found.rule_files[plan.name] = plan.wanted
                if plan.changes or plan.notes or plan.conflict == OTHER_SOURCE:
                    found.add(plan)
                else:
                    self._tally(found.settled, plan)
        found.ended_at, found.listing = time.time(), None if found.is_complete else listing
        if is_wipe(gone, found.remaining_keys):
            keys.omit(f"/{keys.source.name}/", _WIPE)
        else:
            changes.removed += removals.removed
        return Survey(
            versions, size_bytes, changes.copied, changes.copied_bytes, changes.updated, changes.removed
        )

    def copy(
        self, arguments: Sequence[str] = (),
        on_progress: Callable[[int, int], None] = lambda versions, size_bytes: None,
        warn: Callable[[str], None] | None = None,
    ) -> Changes:  # fmt: skip
        """Make the changes. After an error, old versions may be current, so do not make the bucket public."""
        if self._found.is_complete and self._found.is_old:
            self._count(checks=False)
            self._has_listed_again = True
        # The plan runs even without pending keys, because it also cleans up after a killed run.
        change = BulkChange("import", (f"/{self._keys.source.name}/",), tuple(arguments))
        with ThreadPoolExecutor(_READER_THREADS) as pool:
            plan = _ImportPlan(change, self._keys, pool, self._found, on_progress)
            plan.warn = warn or plan.warn
            self._keys.client.internal.run(execute, plan)
        return plan.writer.done

    def compare(self) -> Comparison:
        """Compare the two sides, and name each difference that no omission has explained yet."""
        keys, found = self._keys, self._found
        keys.refresh()
        with ThreadPoolExecutor(_READER_THREADS) as pool:
            # A source that has changed may still be in use, which only a second listing shows.
            if found.is_complete and not found.is_old and (self._has_listed_again or not found.pending):
                result, plans = replace(found.settled), found.plans(keys, pool)
            else:
                result, plans = Comparison(), (plan for _, plan in keys.plans(pool))
            for plan in plans:
                self._tally(result, plan)
        return result

    def _tally(self, result: Comparison, plan: KeyPlan) -> None:
        keys = self._keys
        is_at_source = plan.wanted or plan.conflict
        if not is_at_source and (not plan.changes or keys.has_named(f"/{keys.source.name}/")):
            result.only_in_dws += plan.is_in_dws
        elif plan.changes or plan.conflict or any(it.is_omitted for it in plan.wanted):
            result.different += 1
            if not keys.has_named(plan.name):
                keys.omit(plan.name, plan.conflict or "it changed during the import; run it again")
        else:
            result.same += 1


class _Batch(Struct):
    plans: list[KeyPlan]
    admit: Admit
    is_begun: bool = False


class _ImportPlan(Plan[_Batch]):
    is_large = True

    def __init__(
        self, change: BulkChange, keys: KeyReader, pool: Executor, found: _Findings,
        on_progress: Callable[[int, int], None],
    ) -> None:  # fmt: skip
        super().__init__(change)
        self._keys, self._pool, self._found, self._rule_files = keys, pool, found, found.rule_files
        self.writer = KeyWriter(keys, pool, on_progress, self._check_claim)
        self._removals = PackedList(list[str])
        self._remaining_keys = 0
        self._deferred = PackedList(list[tuple[str, Sequence[Wanted]]])
        self._hidden = PackedList(list[str])
        self._needs_versioning = False
        self._lock = Lock()

    async def stages(self, client: ClientCalls) -> AsyncIterator[Iterable[_Batch]]:
        keys = self._keys
        keys.refresh()
        # Rule files go one at a time, because each is checked against the others.
        for name, wanted in self._rule_files.items():
            if self._is_rule_file(name):
                for stage in self._rule_stages(name, wanted):
                    yield stage
        self._rule_files.clear()
        yield _batches(self._ordinary_plans(), self._admit_or_defer)
        hide(keys.client, _USER, self._hidden)
        for stage in self._versioned_stages(self._deferred, self._needs_versioning, self._admit):
            yield stage
        reveal(keys.client, _USER, f"/{keys.bucket.name}/{keys.source.prefix}")
        if is_kept := is_wipe(len(self._removals), self._remaining_keys):
            keys.omit(f"/{keys.bucket.name}/", _WIPE)
        else:
            pages = (it for it in self._removals if not self._is_rule_file(it))
            yield _batches((keys.replan(it, ()) for it in pages), self._admit)
        for name, wanted in self._rule_files.items():
            for stage in self._rule_stages(name, wanted) if wanted or not is_kept else ():
                yield stage
        keys.ledger.compact()

    async def commit(self, client: ClientCalls, batch: _Batch) -> None:
        def fresh(plan: KeyPlan) -> KeyPlan:
            # The executor repeats a batch that had to wait for quota. A batch may also have waited for large
            # objects, and no condition would notice that a client has changed tags or locks meanwhile.
            may_be_stale = batch.is_begun or (plan.current and plan.changes)
            return self._keys.replan(plan.name, plan.wanted) if may_be_stale else plan

        needs_requests = any(it.current for it in batch.plans)
        plans = list(self._pool.map(fresh, batch.plans) if needs_requests else map(fresh, batch.plans))
        batch.is_begun = True
        self.writer.write(plans, batch.admit)

    def _check_claim(self) -> None:
        self.check_claim()  # The executor sets this attribute after the writer is made.

    def _fresh_plans(self) -> Iterator[KeyPlan]:
        if self._found.is_complete:
            self._remaining_keys = self._found.remaining_keys
            yield from self._found.plans(self._keys, self._pool)
            return
        listing, self._found.listing = self._found.listing, None
        for pair, plan in self._keys.plans(self._pool, None if self._found.is_old else listing):
            self._remaining_keys += bool(pair.versions and pair.listed)
            yield plan

    def _ordinary_plans(self) -> Iterator[KeyPlan]:
        """Yield the plans that have work, and set removals and rule files aside."""
        for plan in self._fresh_plans():
            if plan.changes and not plan.wanted:
                self._removals.append(plan.name)
            if plan.changes and self._is_rule_file(plan.name):
                self._rule_files[plan.name] = plan.wanted
            elif (plan.changes or plan.notes) and not plan.is_removal:
                yield plan
            elif plan.conflict:
                self._keys.omit(plan.name, plan.conflict)

    def _rule_stages(self, name: str, wanted: Sequence[Wanted]) -> Iterator[Iterable[_Batch]]:
        return self._versioned_stages([(name, wanted)], self._is_suspended, self._admit_rule_file)

    def _versioned_stages(
        self, wanted: Iterable[tuple[str, Sequence[Wanted]]], needs_versioning: bool, admit: Admit
    ) -> Iterator[Iterable[_Batch]]:
        """Yield the stages for some keys. A suspended bucket would keep only the last of their versions."""

        def plans() -> Iterator[KeyPlan]:
            return (self._keys.replan(*it) for it in wanted)

        if needs_versioning:
            self._set_versioning(ENABLED)
            yield _batches(plans(), lambda plan: admit(plan)[: plan.versioned_changes])
            self._set_versioning(SUSPENDED)
        yield _batches(plans(), admit)

    def _admit(self, plan: KeyPlan) -> Sequence[Write | Drop]:
        if plan.conflict:
            self._keys.omit(plan.name, plan.conflict)
        if plan.versioned_changes and not self._keys.bucket.versioning:
            self._keys.omit(plan.name, "it has versions, but the bucket in dws has no versioning")
            return ()
        return plan.changes

    def _admit_or_defer(self, plan: KeyPlan) -> Sequence[Write | Drop]:
        must_hide = plan.shows_old_version and is_public(self._keys.config, plan.name)
        needs_versioning = self._is_suspended and plan.versioned_changes > 0
        if not (must_hide or needs_versioning):
            return self._admit(plan)
        with self._lock:
            self._deferred.append((plan.name, plan.wanted))
            self._needs_versioning |= needs_versioning
            if must_hide:
                self._hidden.append(plan.name)
        return ()

    def _admit_rule_file(self, plan: KeyPlan) -> Sequence[Write | Drop]:
        if reason := objection(self._keys, plan):
            self._keys.omit(plan.name, reason)
        return () if reason else self._admit(plan)

    def _is_rule_file(self, name: str) -> bool:
        return is_rules_file(name) and is_in_site(self._keys.config.buckets, name)

    @property
    def _is_suspended(self) -> bool:
        return self._keys.bucket.versioning == SUSPENDED

    def _set_versioning(self, state: str) -> None:
        keys = self._keys
        # After a kill in between, `BucketImport` suspends versioning again.
        keys.bucket = keys.client.set_bucket(keys.bucket.name, versioning=state)


def _batches(plans: Iterable[KeyPlan], admit: Admit) -> Iterator[_Batch]:
    batch, size_bytes = list[KeyPlan](), 0
    for plan in plans:
        batch.append(plan)
        # A round holds one version of each key in memory.
        size_bytes += max((it.wanted.source.size_bytes for it in plan.additions), default=0)
        if len(batch) == _BATCH_KEYS or size_bytes >= BATCH_BYTES:
            yield _Batch(batch, admit)
            batch, size_bytes = [], 0
    if batch:
        yield _Batch(batch, admit)
