"""Batches from Reserve to their decision.

What lives here: requests about batches, when one is decided, and the answers
that are owed. What must not: sockets, the order of decisions and the writer
(decisions.py), which servers store a batch (placement.py).

A batch is decided when enough live servers have stored it: conditions are
checked against the catalog *and* the decisions already handed to the writer,
its entries go to the writer, and with their fsync it is visible. What was told
never stays never: ids that ended otherwise are refused for this epoch.

An abandoned batch never replaces what came after its client was gone. If others
decided on one of its pages since the batch was opened, it is decided only after
its client has shown that it outlived the last such decision: it is asked by an
Outcome, and answers by its next Await. Any other batch is decided without its
client.

A put gives all its pages their end, or takes it away: also those that need no
bytes, which keep their version.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from dws.balancer.batch import (
    CONFLICT,
    DECIDING,
    DOOMED,
    NEVER,
    OPEN,
    VISIBLE,
    Batch,
    conflict_text,
    fault_of_pages,
    fault_of_removal,
)
from dws.balancer.catalog import Catalog
from dws.balancer.decisions import Decisions
from dws.balancer.expiry import Expiry
from dws.balancer.membership import Members
from dws.balancer.placement import Placement
from dws.config import Config
from dws.effects import Answer, Effect, Effects, Log
from dws.errors import Conflict, NeverStored, Stale, TryAgain
from dws.limits import COUNTER_BITS, LEVEL
from dws.messages import (
    ANY,
    Abort,
    Await,
    CopyFailed,
    Dropped,
    Error,
    Outcome,
    Record,
    Remove,
    Reserve,
    Reserved,
)
from dws.names import make_version
from dws.stores.interface import CatalogHead, Decision, RememberedBatch

#: Ids that ended as conflict or never, remembered in memory; the oldest go first.
_REFUSED_MAX: Final = 100_000
_REFUSED_NAMES: Final = 3  # enough to say why, few enough to remember
_RETRY_S: Final = 0.1
#: A client that does not answer for so long whether it still waits is gone. One that is there asks for the
#: outcome every second.
_ANSWER_S: Final = 60.0
#: After so many answers in vain, since others changed its pages again each time, a batch has its turn: they
#: wait for its next answer, for so long at the most.
_ANSWERS_MAX: Final = 8
_TURN_S: Final = 1.0
#: Copies seen and patience of a client that waits for the last word, however long a write takes.
_THE_END: Final = (1 << 30, inf)


class Batches:
    """outcome_of: the decision that the catalog's store remembers of a batch id."""

    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        placement: Placement,
        decisions: Decisions,
        expiry: Expiry,
        head: CatalogHead,
        config: Config,
        outcome_of: Callable[[bytes], RememberedBatch | None],
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._placement = placement
        self._decisions = decisions
        self._expiry = expiry
        self._head = head
        self._config = config
        self._outcome_of = outcome_of
        self._counter = 0
        self._batches: dict[bytes, Batch] = {}
        self._by_version: dict[int, Batch] = {}
        self._names_bytes = 0  # of open batches: what their names and records take in memory, about
        self._turn: Batch | None = None
        self._turn_until = 0.0
        self._in_line: dict[int, Batch] = {}  # complete, while another one has its turn
        self._renewing: dict[str, Record] = {}  # as the last decision that is being written has them
        self._refused: OrderedDict[bytes, Outcome] = OrderedDict()
        self._effects: Effects = []

    # -- requests --------------------------------------------------------------------

    def reserve(self, token: int, request: Reserve, now: float) -> Effects:
        return self._collect(Answer(token, self._reserve(request, now)))

    def _reserve(self, request: Reserve, now: float) -> Reserved | Error:
        batch = self._batches.get(request.batch)
        if batch is not None:
            return self._reserve_again(batch, request, now)
        ended = self._ended(request.batch)
        if ended is not None:
            return self._reserve_ended(request, ended)
        fault = self._fault_of(request)
        if fault is not None:
            return fault
        copies = request.copies or self._config.copies
        conditions = {page.name: page.condition for page in request.pages if page.condition != ANY}
        failing = self._failing(conditions, visible_only=True)
        if failing:
            text = conflict_text(failing)
            self._remember(request.batch, Outcome(CONFLICT, 0, 0, copies, text=text, names=failing))
            return Error(Conflict.code, text, names=failing)
        is_held = self._placement.has_already
        skip = [index for index, page in enumerate(request.pages) if is_held(page, copies)]
        for index in skip:
            name = request.pages[index].name
            conditions[name] = self._catalog.pages[name].version
        pages = {page.name: page for index, page in enumerate(request.pages) if index not in set(skip)}
        deadline = now + request.deadline_s
        version = self._next_version()
        batch = Batch(
            request.batch, version, pages, conditions, [], copies, deadline, copies_asked=request.copies,
            keep_s=request.keep_s, skipped=[request.pages[index] for index in skip], origins=request.origins,
        )  # fmt: skip
        if pages:
            targets = self._placement.place(batch, set(request.avoid), now)
            if isinstance(targets, Error):
                return targets
            if request.place:
                targets = self._placement.nearest_first(targets, request.place, request.avoid)
            batch.targets = targets
        self._open(batch)
        self._review(batch, now)
        return self._reserved(batch, request, skip, now)

    def await_(self, token: int, request: Await, now: float) -> Effects:
        batch = self._batches.get(request.batch)
        if batch is None:
            return self._collect(Answer(token, self._ended(request.batch) or self._refuse(request.batch)))
        batch.waiters.append((token, request.seen, now + request.patience_s))
        batch.is_awaited = True
        if batch.asked:
            # A client that does not know the question would not have asked again if it were gone.
            answered = batch.asked if request.asked < 0 else min(request.asked, batch.asked)
            if answered > batch.alive:
                batch.alive = answered
                batch.answers += 1
        if batch.asked or batch.renewed or batch.full:
            self._review(batch, now)
        self._tell(batch)
        return self._collect()

    def abort(self, token: int, request: Abort, now: float) -> Effects:
        batch = self._batches.get(request.batch)
        if batch is None:
            return self._collect(Answer(token, self._ended(request.batch) or self._refuse(request.batch)))
        batch.waiters.append((token, *_THE_END))
        if batch.state == OPEN:
            stored = len(self._placement.holders(batch))
            why = self._placement.hindrance(batch)
            batch.text = f"{stored} of {batch.copies} copies were stored when the client gave up{why}"
            self._end(batch, "abort")
        return self._collect()

    def remove(self, token: int, request: Remove, now: float) -> Effects:
        batch = self._batches.get(request.batch)
        if batch is not None:
            batch.waiters.append((token, *_THE_END))
            self._review(batch, now)
            return self._collect()
        refusal: Outcome | Error | None = self._ended(request.batch)
        if refusal is None and request.epoch != self._head.epoch:
            refusal = self._stale()
        refusal = refusal or fault_of_removal(request) or self._members.doubt()
        if refusal is not None:
            return self._collect(Answer(token, refusal))
        names = list(dict.fromkeys(page.name for page in request.pages))
        conditions = {page.name: page.condition for page in request.pages if page.condition != ANY}
        deadline = now + request.deadline_s
        batch = Batch(request.batch, self._next_version(), {}, conditions, names, 0, deadline)
        # It may have been on its way for long: it is a sign of life only if it knows the last decision.
        batch.alive = min(request.decision, self._decisions.handed)
        batch.waiters.append((token, *_THE_END))
        self._open(batch)
        self._review(batch, now)
        return self._collect()

    # -- what servers report -------------------------------------------------------------

    def stored(self, number: int, records: list[Record], now: float) -> Effects:
        """Records that a server holds: of open batches they count, all others are no news."""
        touched: dict[int, Batch] = {}
        differing: dict[int, str] = {}  # version of a batch → a page of it whose copies are not the same
        for record in records:
            batch = self._by_version.get(record.version)
            if batch is not None and record.name in batch.pages:
                touched[batch.version] = batch
                if not self._placement.found(batch, number, record):
                    differing[batch.version] = record.name
        for batch in touched.values():
            if batch.state == OPEN and batch.version in differing:
                batch.text = f"copies of {differing[batch.version]} differ"
                self._end(batch, "copies differ")
            else:
                self._review(batch, now)
        return self._collect()

    def dropped(self, number: int, records: list[Dropped]) -> None:
        """Records that a server holds no longer: a damaged one of an open batch is not stored there."""
        self._placement.lost(self._by_version, number, records)

    def copy_failed(self, number: int, report: CopyFailed, text: str, now: float) -> Effects:
        batch = self._by_version.get(report.version)
        if batch is not None and self._placement.copy_failed(batch, number, report.source, report.code, now):
            self._effects.append(Log("warning", f"copy of batch {batch.id.hex()[:8]} failed: {text}"))
            self._review(batch, now)
        return self._collect()

    def servers_changed(self, now: float) -> Effects:
        """Some server's copies began or ceased to count."""
        for batch in list(self._batches.values()):
            self._review(batch, now)
        return self._collect()

    def _persisted(self, batch: Batch, number: int, now: float) -> Effects:
        """The batch's decision is durable: with that it is visible."""
        for record in batch.records.values():
            # Any server that reported it, dead or alive by now: presence is the disks' word.
            self._catalog.show(record, batch.found, now)
        for name, record in batch.renewed.items():
            self._catalog.renew(record)
            if self._renewing[name] is record:
                del self._renewing[name]
        for name in batch.removes:
            if not self._catalog.hide(name, now):
                batch.names.append(name)
        self._end(batch, "persisted")
        return self._collect()

    def decided(self, number: int) -> Effects:
        """Decisions up to this number are durable: conflicts that rest on them can be told."""
        for doomed in list(self._batches.values()):
            if doomed.state == DOOMED and doomed.after <= number:
                self._end(doomed, "persisted")
        oldest = next(iter(self._batches.values()), None)
        self._decisions.forget(number if oldest is None else oldest.opened)
        return self._collect()

    # -- time -----------------------------------------------------------------------------

    def tick(self, now: float) -> Effects:
        in_line, self._in_line = self._in_line, {}
        for batch in in_line.values():
            self._review(batch, now)
        for batch in list(self._batches.values()):
            if batch.state == OPEN and batch.is_unanswered and now >= min(batch.answer_until, batch.deadline):
                batch.text = "others have changed its pages since, and its client did not say that it waits"
                self._end(batch, "client gone")
                continue
            if batch.state == OPEN and now >= batch.deadline:
                stored = len(self._placement.holders(batch))
                why = self._placement.hindrance(batch)
                batch.text = f"{stored} of {batch.copies} copies were stored by the deadline{why}"
                self._end(batch, "deadline")
                continue
            if 0 < batch.direct_until <= now:
                batch.direct_until = 0.0
                self._review(batch, now)
            elif batch.failed:
                self._review(batch, now)
            due = [waiter for waiter in batch.waiters if now >= waiter[2]]
            if due:
                batch.waiters = [waiter for waiter in batch.waiters if now < waiter[2]]
                for token, _, _ in due:
                    self._effects.append(Answer(token, self._outcome(batch)))
        return self._collect()

    def is_open(self, version: int) -> bool:
        return version in self._by_version

    @property
    def newest_version(self) -> int:
        """The last one that was given to a batch."""
        return make_version(self._head.epoch, self._counter)

    @property
    def open_batches(self) -> Collection[Batch]:
        return self._batches.values()

    # -- a batch's life --------------------------------------------------------------------

    def _open(self, batch: Batch) -> None:
        batch.opened = self._decisions.handed
        if batch.alive < 0:
            batch.alive = batch.opened
        self._batches[batch.id] = batch
        self._by_version[batch.version] = batch
        self._names_bytes += batch.memory_bytes

    def _review(self, batch: Batch, now: float) -> None:
        """Order missing copies, tell waiting clients, decide if it can be decided."""
        if batch.state != OPEN:
            return
        holders = self._placement.holders(batch)
        if batch.waiters and (error := self._placement.space_error(batch, holders)):
            # An Outcome has no error code, so the batch ends only while an Await can be given the error.
            self._effects += [Answer(token, error) for token, _, _ in batch.waiters]
            batch.waiters, batch.text = [], error.text
            self._end(batch, "disks full")
            return
        if len(holders) < batch.copies and batch.pages:
            self._placement.order_copies(batch, holders, self._decisions.durable, now)
            self._tell(batch)
        else:
            self._decide(batch, now)
            self._tell(batch)

    def _decide(self, batch: Batch, now: float) -> None:
        failing = self._failing(batch.conditions, visible_only=False)
        if failing:
            batch.names = failing
            batch.text = conflict_text(failing)
            unwritten = [handed for name in failing if (handed := self._decisions.unwritten(name))]
            batch.after = max((number for number, _ in unwritten), default=0)
            if unwritten:
                batch.step("condition fails on an unwritten decision")
            else:
                self._end(batch, "condition fails")
            return
        expires = self._expiry.end_after(batch.keep_s, now) if batch.keep_s else 0
        batch.renewed = self._renewed(batch, expires)
        if batch.renewed and not batch.pages and not batch.is_awaited:
            # A Reserve alone changes nothing: it may come long after its client gave up.
            return
        if not batch.removes and self._gives_way(batch, now):
            self._in_line[batch.version] = batch
            return
        if self._decisions.decided_since(batch.changes, batch.alive):
            self._ask(batch, now)
            return
        self._hand(batch, expires, now)

    def _renewed(self, batch: Batch, expires: int) -> dict[str, Record]:
        """Its skipped pages whose end is to be another one. Only while its conditions hold."""
        renewed = {}
        for page in batch.skipped:
            name, wanted = page.name, page.expires or expires
            unwritten = self._renewing.get(name)
            if wanted != (unwritten.expires if unwritten else self._catalog.ends.by_name.get(name, 0)):
                renewed[name] = replace(self._catalog.pages[name].record(name), expires=wanted)
        return renewed

    def _hand(self, batch: Batch, expires: int, now: float) -> None:
        """Give its decision to the writer. expires: of pages that name no end of their own."""
        batch.step("enough copies")
        memory_s = max(0.0, batch.deadline - now) + self._config.batch_memory_s
        for name, record in batch.records.items():
            # How many copies to keep, and how long, is the catalog's to remember.
            end = batch.pages[name].expires or expires
            if (record.copies, record.expires) != (batch.copies_asked, end):
                batch.records[name] = replace(record, copies=batch.copies_asked, expires=end)
        self._renewing |= batch.renewed
        puts = [*batch.records.values(), *batch.renewed.values()]
        decision = Decision(0, batch.id, batch.version, puts, batch.removes, memory_s)
        done = partial(self._persisted, batch)
        batch.after, effects = self._decisions.hand(decision, done, batch.conditions)
        self._effects += effects

    def _gives_way(self, batch: Batch, now: float) -> bool:
        """Whether another batch that changes one of the same pages has its turn. (Removals do not ask:
        their clients may not know how to wait.)"""
        other = self._turn
        if other is None or other is batch or other.state != OPEN or now >= self._turn_until:
            return False
        return not set(other.changes).isdisjoint(batch.changes)

    def _ask(self, batch: Batch, now: float) -> None:
        """Have the batch's client confirm that it still waits: now, or in reply to its next Await."""
        if not batch.is_unanswered:
            batch.answer_until = now + _ANSWER_S
        batch.asked = self._decisions.handed
        if batch.answers >= _ANSWERS_MAX and now >= self._turn_until:
            self._turn, self._turn_until = batch, now + _TURN_S
            batch.answers = 0
        waiters, batch.waiters = batch.waiters, []
        outcome = self._outcome(batch)
        self._effects += [Answer(token, outcome) for token, _, _ in waiters]

    def _end(self, batch: Batch, event: str) -> None:
        """The batch reached a last state: tell waiting clients, forget it."""
        batch.step(event)
        outcome = self._outcome(batch)
        for token, _, _ in batch.waiters:
            self._effects.append(Answer(token, outcome))
        for number in list(batch.ordered):
            self._placement.cancel(batch, number)
        del self._batches[batch.id]
        del self._by_version[batch.version]
        self._names_bytes -= batch.memory_bytes
        if batch.state != VISIBLE:
            self._remember(batch.id, outcome)

    # -- checks of a request ----------------------------------------------------------------------

    def _fault_of(self, request: Reserve) -> Error | None:
        if request.epoch != self._head.epoch:
            return self._stale()
        if len(self._batches) >= self._config.open_batches_max:
            return Error(TryAgain.code, f"{len(self._batches)} batches are open, the bound", _RETRY_S)
        if self._names_bytes >= self._config.open_batches_bytes:
            bound = f"{self._names_bytes:,} bytes, over the bound"
            return Error(TryAgain.code, f"the names of open batches take {bound}", _RETRY_S)
        if request.keep_s and not self._expiry.knows_time:
            return Error(TryAgain.code, "the balancer has yet to read its clock", _RETRY_S)
        return fault_of_pages(request)

    def _failing(self, conditions: dict[str, int], visible_only: bool) -> list[str]:
        """Names whose visible version is not the wanted one."""
        failing = []
        for name, wanted in conditions.items():
            visible = self._catalog.visible(name)
            version = visible[0] if visible else 0
            unwritten = None if visible_only else self._decisions.unwritten(name)
            if unwritten is not None:
                version = unwritten[1]
            if version != wanted:
                failing.append(name)
        return failing

    # -- answers -------------------------------------------------------------------------------------

    def _reserve_again(self, batch: Batch, request: Reserve, now: float) -> Reserved | Error:
        """The same Reserve once more: the same version, and a new primary if the old one is of no use."""
        if batch.state == OPEN and batch.pages:
            refusal = self._placement.place_again(batch, set(request.avoid))
            if refusal is not None:
                return refusal
            # It is about to stage again, which may take long.
            batch.answer_until = batch.deadline
        skip = [index for index, page in enumerate(request.pages) if page.name not in batch.pages]
        return self._reserved(batch, request, skip, now)

    def _reserve_ended(self, request: Reserve, ended: Outcome) -> Reserved | Error:
        if ended.state == VISIBLE:
            skip = list(range(len(request.pages)))
            return Reserved(self._head.epoch, ended.version, None, skip, 0.0, knows_ends=True, level=LEVEL)
        code = Conflict.code if ended.state == CONFLICT else NeverStored.code
        return Error(code, ended.text, names=ended.names)

    def _reserved(self, batch: Batch, request: Reserve, skip: list[int], now: float) -> Reserved:
        primary = self._members.by_number[batch.targets[0]].ref() if batch.targets else None
        left_s = max(0.0, batch.deadline - now)
        backups = self._placement.bring(batch, now) if request.direct else []
        absent = [index for index, page in enumerate(request.pages) if not self._catalog.visible(page.name)]
        return Reserved(
            self._head.epoch, batch.version, primary, skip, left_s, batch.copies, backups, knows_ends=True,
            absent=absent, level=LEVEL,
        )  # fmt: skip

    def _outcome(self, batch: Batch) -> Outcome:
        holders = self._placement.holders(batch)
        stored = batch.copies if batch.state == VISIBLE else len(holders)
        state = OPEN if batch.state in (DECIDING, DOOMED) else batch.state
        lost = batch.state == OPEN and self._placement.is_lost(batch)
        asked = batch.asked if batch.state == OPEN and batch.is_unanswered else 0
        copying = batch.state == OPEN and self._placement.is_copying(batch, holders)
        return Outcome(
            state, batch.version, stored, batch.copies, lost, batch.text, batch.names, asked, copying
        )

    def _ended(self, batch_id: bytes) -> Outcome | None:
        """The outcome of a batch that is not open: refused in this epoch, or in the catalog."""
        refused = self._refused.get(batch_id)
        if refused is not None:
            return refused
        remembered = self._outcome_of(batch_id)
        return Outcome(VISIBLE, remembered.version, 0, 0) if remembered else None

    def _refuse(self, batch_id: bytes) -> Outcome:
        """First heard of in Await: it is not to be, and stays so."""
        outcome = Outcome(NEVER, 0, 0, 0, text="no such batch in this epoch; nothing of it is visible")
        self._remember(batch_id, outcome)
        return outcome

    def _remember(self, batch_id: bytes, outcome: Outcome) -> None:
        self._refused[batch_id] = replace(outcome, names=outcome.names[:_REFUSED_NAMES])
        if len(self._refused) > _REFUSED_MAX:
            self._refused.popitem(last=False)

    def _tell(self, batch: Batch) -> None:
        """Answer clients that wait for more copies, or that should know that the primary is lost."""
        if not batch.waiters or batch.state not in (OPEN, DECIDING, DOOMED):
            return
        outcome = self._outcome(batch)
        for waiter in list(batch.waiters):
            if outcome.stored > waiter[1] or outcome.lost:
                batch.waiters.remove(waiter)
                self._effects.append(Answer(waiter[0], outcome))

    def _stale(self) -> Error:
        text = f"the balancer's epoch is {self._head.epoch}: ask for the outcome, then reserve anew"
        return Error(Stale.code, text)

    def _next_version(self) -> int:
        self._counter += 1
        if self._counter >= 1 << COUNTER_BITS:
            raise OverflowError("all versions of this epoch are used: restart the balancer")
        return make_version(self._head.epoch, self._counter)

    def _collect(self, *more: Effect) -> Effects:
        effects = [*self._effects, *more]
        self._effects.clear()
        return effects

    def check(self) -> None:
        """Open batches are indexed and accounted for, a decision that is waited for is still to come, and
        batches are in the order in which they were opened."""
        assert {batch.version for batch in self._batches.values()} == set(self._by_version)
        assert self._names_bytes == sum(batch.memory_bytes for batch in self._batches.values())
        for batch in self._batches.values():
            assert batch.state in (OPEN, DECIDING, DOOMED)
            assert batch.state == OPEN or batch.after > self._decisions.durable
            assert max(batch.opened, batch.alive, batch.asked) <= self._decisions.handed
        opened = [batch.opened for batch in self._batches.values()]
        assert opened == sorted(opened)  # or `decided` would forget what the oldest needs
